package ledger

import "testing"

func TestUnchangedSinceCleanExit(t *testing.T) {
	exit := func(c *testCopy) { must(t, c.RecordQEMUExit(true)) }
	for name, test := range map[string]struct {
		end  func(*testCopy)
		want bool
	}{
		"clean exit":          {exit, true},
		"QEMU is killed":      {func(c *testCopy) { must(t, c.RecordQEMUExit(false)) }, false},
		"power cut":           {func(*testCopy) {}, false},
		"edit after the exit": {func(c *testCopy) { exit(c); c.edit() }, false},
		"late write of a TPM": {func(c *testCopy) { exit(c); c.RecordUnreplicatedWrite("d", 0, 1); must(t, c.Save()) }, false},
	} {
		owner, _, _ := inSync(t)
		owner.SetAllWritesRecorded(true)
		test.end(owner)
		owner.reboot()

		if _, got := owner.UnchangedSinceCleanExit([]string{"d"}); got != test.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}
