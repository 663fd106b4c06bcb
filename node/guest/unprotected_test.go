package guest

import (
	"errors"
	"math"
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/state/statetest"
	"vmctl/vm/specs"
)

// TestReplicaOutlastsAnUnusableDisk checks that only an intact disk on the owner lets the partner delete its copy.
func TestReplicaOutlastsAnUnusableDisk(t *testing.T) {
	t.Parallel()
	const size = 1 << 16
	for what, damage := range map[string]func(path string) error{
		"intact":     nil,
		"missing":    os.Remove,
		"empty":      func(path string) error { return os.Truncate(path, 0) },
		"cut short":  func(path string) error { return os.Truncate(path, size/2) },
		"unreadable": func(path string) error { return errors.Join(os.Remove(path), os.Symlink(path, path)) },
	} {
		g, d := newIdleGuest(t), specs.Disk{Name: "d", Size: size, Format: "raw"}
		statetest.SetState(g, func(s *statetest.StateFields) {
			s.Record.Spec.Disks, s.Record.Spec.Protection.Level = []specs.Disk{d}, specs.ProtectNone
			s.Deadline, s.Detached = math.MaxInt64, true
		})
		path := g.DiskFile(d).Path
		err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, make([]byte, size), 0o600))
		if err == nil && damage != nil {
			err = damage(path)
		}
		if err = errors.Join(err, g.ReleaseReplica(t.Context())); err != nil {
			t.Fatal(err)
		}
		if isReleased := g.State().Record().NeedsNoReplica; isReleased != (damage == nil) {
			t.Errorf("the disk is %s, and the replica is released: %t", what, isReleased)
		}
	}
}
