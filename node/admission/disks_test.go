package admission

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/model"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// TestCheckNewDisks checks that the initial allocation must fit, while possible growth only gives a
// warning.
func TestCheckNewDisks(t *testing.T) {
	need := func(node string, free specs.Size, now, full specs.Size) DiskSpaceDemand {
		return DiskSpaceDemand{FreeDiskSpace{Node: node, Free: int64(free)}, vm.DiskSpaceRequirement{Initial: int64(now), Full: int64(full)}}
	}
	for name, c := range map[string]struct {
		needs   []DiskSpaceDemand
		refused string
		warned  string
	}{
		"it fits":     {needs: []DiskSpaceDemand{need("a", specs.GiB, 0, specs.GiB)}},
		"it may grow": {needs: []DiskSpaceDemand{need("a", specs.GiB, 0, 2*specs.GiB)}, warned: "web may grow to 2GiB, but a has only 1GiB free"},
		"the peer is small": {
			needs:   []DiskSpaceDemand{need("a", 9*specs.GiB, specs.GiB, 2*specs.GiB), need("b", specs.GiB/2, specs.GiB, 2*specs.GiB)},
			refused: "need 1GiB for their data, but b has only 512MiB free",
		},
	} {
		a, err := CheckNewDisks("web", c.needs, false)
		if (err != nil) != (c.refused != "") || err != nil && !strings.Contains(err.Error(), c.refused) {
			t.Errorf("%s: %v", name, err)
		}
		if text := strings.Join(a.Warnings, "; "); !strings.Contains(text, c.warned) || (text != "") != (c.warned != "") {
			t.Errorf("%s: %q", name, text)
		}
		if a, err := CheckNewDisks("web", c.needs, true); err != nil || (len(a.Forced) > 0) != (c.refused != "") {
			t.Errorf("%s with force: %+v, %v", name, a, err)
		}
	}
}

func TestCheckRelocation(t *testing.T) {
	const gib = int64(specs.GiB)
	for what, c := range map[string]struct {
		takes, full, free int64
		force             bool
		refused, warned   bool
	}{
		"room for all of it":       {takes: gib, full: 10 * gib, free: 20 * gib},
		"room for what it has":     {takes: gib, full: 10 * gib, free: 2 * gib, warned: true},
		"no room":                  {takes: 3 * gib, full: 10 * gib, free: 2 * gib, refused: true},
		"no room, and it is tried": {takes: 3 * gib, full: 10 * gib, free: 2 * gib, force: true, warned: true},
	} {
		a, err := CheckDiskRelocation("web", "disk0", "/srv", c.takes, c.full, c.free, c.force)
		if (err != nil) != c.refused || (len(a.Warnings) > 0) != c.warned || err != nil && model.AsError(err).Code != model.Unsafe {
			t.Errorf("%s: %+v, %v", what, a, err)
		}
	}
}

// TestReservedBytes checks that bytes already written are not counted twice, and that a reservation
// expires when the node that made it stays unreachable.
func TestReservedBytes(t *testing.T) {
	for name, c := range map[string]struct {
		list []DiskReservation
		want int64
	}{
		"none":                      {},
		"two":                       {[]DiskReservation{{Bytes: 5}, {Bytes: 7}}, 12},
		"half of it is there":       {[]DiskReservation{{Bytes: 8, Used: 4}, {Bytes: 1}}, 5},
		"more is there":             {[]DiskReservation{{Bytes: 8, Used: 9}, {Bytes: 1}}, 1},
		"its owner is silent":       {[]DiskReservation{{Bytes: 8, Unreachable: time.Minute}}, 8},
		"its source is unreachable": {[]DiskReservation{{Bytes: 8, Unreachable: time.Hour}, {Bytes: 1}}, 1},
	} {
		if got := ReservedBytes(c.list); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
}
