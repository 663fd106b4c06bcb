package lab

import "testing"

// TestRecorderFindsViolations checks which sequences of status records the recorder reports as
// split brain or corruption. The end-to-end tests rely on the recorder to detect both.
func TestRecorderFindsViolations(t *testing.T) {
	type record struct {
		node, token string
		counter     uint64
		broken      bool
	}
	for name, test := range map[string]struct {
		records []record
		wrong   int
	}{
		"a run":                        {[]record{{"a", "x", 1, false}, {"a", "x", 2, false}, {"a", "x", 2, false}}, 0},
		"a takeover":                   {[]record{{"a", "x", 1, false}, {"a", "x", 9, false}, {"b", "x", 5, false}, {"b", "x", 6, false}}, 0},
		"a boot":                       {[]record{{"a", "x", 9, false}, {"a", "y", 1, false}}, 0},
		"both at once":                 {[]record{{"a", "x", 8, false}, {"b", "x", 5, false}, {"a", "x", 9, false}}, 1},
		"a broken guest":               {[]record{{"a", "x", 1, true}}, 1},
		"a return to an earlier state": {[]record{{"a", "x", 9, false}, {"a", "x", 5, false}}, 1},
	} {
		var r SplitBrainDetector
		for _, v := range test.records {
			r.addRecord(v.node, GuestStatus{Token: v.token, Counter: v.counter, Broken: v.broken})
		}
		if len(r.violations) != test.wrong {
			t.Errorf("%s: %v", name, r.violations)
		}
	}
}

func TestRecorderFindsOutOfOrderRecords(t *testing.T) {
	var r SplitBrainDetector
	for _, counter := range []uint64{1, 1, 3, 2, 4, 9} {
		r.addRecord("a", GuestStatus{Token: "x", Counter: counter})
	}
	for after, want := range []int{2, 1, 1, 0} {
		if wrong := r.OutOfOrderGuestDatagrams(after); len(wrong) != want {
			t.Errorf("after %d: %v", after, wrong)
		}
	}
}
