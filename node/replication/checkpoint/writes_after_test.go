package checkpoint

import (
	"path/filepath"
	"testing"

	"vmctl/node/replication/undo"
)

// A takeover can come between a checkpoint's marker and its commit. That rolls nothing back, so a drill must leave no diverged disks.
func TestMarkerOfAnUnfinishedCheckpointIsNoWrite(t *testing.T) {
	for steps, want := range map[string]bool{
		"wc":    false,
		"wcm":   false,
		"wcms":  false,
		"wmcm":  false,
		"wcw":   true,
		"wcwm":  true,
		"wcmw":  true,
		"wcmwm": true,
		"wmcw":  true,
		"wm":    true, // the checkpoint has no marker
	} {
		disk, err := undo.Open(filepath.Join(t.TempDir(), "disk"), 1<<20)
		must(t, err)

		var checkpoint uint64
		for i, step := range steps {
			marker := uint64(i + 1)
			switch step {
			case 'w':
				_, err = disk.WriteAt([]byte{byte(marker)}, 0)
			case 'c': // the marker of the last committed checkpoint
				checkpoint = marker
				err = disk.SetRollbackMarker(marker)
			case 'm':
				err = disk.SetRollbackMarker(marker)
			case 's':
				err = disk.StoreRollbackMarkers()
			}
			must(t, err)
		}

		replica := &Replica{disks: map[string]*undo.Disk{"disk0": disk}}
		if got := replica.HasWritesAfter(checkpoint); got != want {
			t.Errorf("%s: HasWritesAfter is %t", steps, got)
		}
		must(t, disk.Close())
	}
}
