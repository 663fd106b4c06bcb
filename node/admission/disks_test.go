package admission

import (
	"strings"
	"testing"

	"vmctl/vm"
)

// TestCheckNewDisks checks that the initial allocation must fit, while possible growth only gives a
// warning.
func TestCheckNewDisks(t *testing.T) {
	need := func(node string, free vm.Size, now, full vm.Size) DiskSpaceDemand {
		return DiskSpaceDemand{FreeDiskSpace{node, int64(free)}, vm.DiskSpaceRequirement{Initial: int64(now), Full: int64(full)}}
	}
	for name, c := range map[string]struct {
		needs   []DiskSpaceDemand
		refused string
		warned  string
	}{
		"it fits":     {needs: []DiskSpaceDemand{need("a", vm.GiB, 0, vm.GiB)}},
		"it may grow": {needs: []DiskSpaceDemand{need("a", vm.GiB, 0, 2*vm.GiB)}, warned: "web may grow to 2GiB, but a has only 1GiB free"},
		"the peer is small": {
			needs:   []DiskSpaceDemand{need("a", 9*vm.GiB, vm.GiB, 2*vm.GiB), need("b", vm.GiB/2, vm.GiB, 2*vm.GiB)},
			refused: "need 1GiB immediately, but b has only 512MiB free",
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
