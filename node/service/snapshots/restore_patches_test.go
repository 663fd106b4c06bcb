package snapshots

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/records"
	"vmctl/vm"
)

func TestPatchesNeedRoomForTheirData(t *testing.T) {
	const size = 1 << 16
	dir := t.TempDir()
	patches := []records.DiskPatch{{From: filepath.Join(dir, "a")}, {From: filepath.Join(dir, "b")}}
	for _, p := range patches {
		err := errors.Join(os.WriteFile(p.From, make([]byte, size), 0o600), os.Truncate(p.From, 1<<30))
		if err != nil {
			t.Fatal(err)
		}
	}

	for free, want := range map[int64]error{size: vm.ErrNoSpace, 3 * size: nil} {
		err := checkRoomForPatches(dir, free, patches)
		if !errors.Is(err, want) {
			t.Errorf("with %d bytes free: %v", free, err)
		}
	}
}
