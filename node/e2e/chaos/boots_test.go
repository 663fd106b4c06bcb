//go:build long

package chaos

import (
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestUnexplainedBoots proves that bootChecker flags boots without a cause and accepts all others.
func TestUnexplainedBoots(t *testing.T) {
	at := func(s int) time.Time { return time.Unix(int64(s), 0) }
	on := func(node, token string, first, last int) lab.GuestRunPeriod {
		return lab.GuestRunPeriod{Node: node, BootID: token, FirstSeen: at(first), LastSeen: at(last)}
	}
	for name, test := range map[string]struct {
		runPeriods []lab.GuestRunPeriod
		causes     []bootCause
		violations int
	}{
		"resumed":                                       {[]lab.GuestRunPeriod{on("a", "x", 1, 10), on("b", "x", 13, 20)}, nil, 0},
		"booted without cause":                          {[]lab.GuestRunPeriod{on("a", "x", 1, 10), on("a", "y", 13, 20)}, nil, 1},
		"killed here, booted here":                      {[]lab.GuestRunPeriod{on("a", "x", 1, 10), on("a", "y", 13, 20)}, []bootCause{{at(10), "a", "kill-qemu"}}, 0},
		"killed before, booted without cause":           {[]lab.GuestRunPeriod{on("a", "x", 1, 10), on("a", "y", 13, 20)}, []bootCause{{at(5), "a", "kill-qemu"}}, 1},
		"the peer lost its power":                       {[]lab.GuestRunPeriod{on("a", "x", 1, 10), on("a", "y", 13, 20)}, []bootCause{{at(10), "b", "power-cut"}}, 1},
		"power lost here, booted there":                 {[]lab.GuestRunPeriod{on("a", "x", 1, 10), on("b", "y", 13, 20)}, []bootCause{{at(10), "a", "power-cut"}}, 1},
		"power lost here twice, booted here in between": {[]lab.GuestRunPeriod{on("a", "x", 1, 10), on("b", "y", 13, 20)}, []bootCause{{at(10), "a", "power-cut"}, {at(12), "a", "power-cut"}}, 0},
		"killed there, booted there":                    {[]lab.GuestRunPeriod{on("a", "x", 1, 10), on("b", "y", 13, 20)}, []bootCause{{at(12), "b", "kill-qemu"}}, 0},
		"a user's stop, asked for anywhere":             {[]lab.GuestRunPeriod{on("a", "x", 1, 10), on("a", "y", 13, 20)}, []bootCause{{at(10), "", "stop"}}, 0},
	} {
		var j bootChecker
		started := func(node string, from, to time.Time) bool { // only one test case has a logged boot, 11 s after its start
			return name == "power lost here twice, booted here in between" && node == "a" && from.Before(at(11)) && to.After(at(11))
		}
		if violations := j.unexplainedBoots(test.runPeriods, test.causes, started); len(violations) != test.violations {
			t.Errorf("%s: %v", name, violations)
		}
	}
}
