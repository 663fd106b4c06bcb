//go:build long

package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/vm/host"
)

// TestWeeklyRestoreTestPerTarget checks that an unreachable target does not delay the others, and
// is tested when it returns.
func TestWeeklyRestoreTestPerTarget(t *testing.T) {
	b := newFixture(t)
	b.Commands.CheckpointRAMBudget = &host.CheckpointRAMBudget{}
	snap, dirs := b.snapshot("web", "first", randomBytes(1, 1<<16)), map[string]string{}
	for _, target := range []string{"disk", "nas", "usb"} {
		dirs[target] = b.addDirectoryTarget(target)
		b.backup(target, snap)
		b.corrupt(dirs[target], "packs/*/*")
	}
	console := b.addGuest("web").Layout.SerialLogPath()
	b.must(os.MkdirAll(filepath.Dir(console), 0o700))
	b.must(os.WriteFile(console, []byte(loginPrompt), 0o600))
	poll := func(want string) {
		t.Helper()
		testNextDue(t.Context(), b.Manager, time.Now())
		rows, err := b.Catalog.guestStatuses("web-uuid")
		b.must(err)
		var tested []string
		for _, r := range rows {
			if r.RestoreTest != nil {
				tested = append(tested, r.Target)
			}
		}
		if got := strings.Join(tested, " "); got != want {
			t.Errorf("tested %q, want %q", got, want)
		}
	}
	b.must(os.Rename(dirs["disk"], dirs["disk"]+".away"))
	poll("nas")
	poll("nas usb")
	poll("nas usb")
	b.must(os.Rename(dirs["disk"]+".away", dirs["disk"]))
	poll("disk nas usb")
}
