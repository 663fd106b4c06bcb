package admission

import (
	"testing"

	"vmctl/node/model"
	"vmctl/vm"
)

func TestCheckRelocation(t *testing.T) {
	const gib = int64(vm.GiB)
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
