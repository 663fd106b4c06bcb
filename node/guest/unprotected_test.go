package guest

import (
	"errors"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"vmctl/node/state/statetest"
	"vmctl/store/needtest"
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
		g, path := newUnprotectedGuest(t, specs.Disk{Name: "d", Size: size, Format: "raw"})
		err := os.WriteFile(path, make([]byte, size), 0o600)
		if err == nil && damage != nil {
			err = damage(path)
		}
		if err != nil {
			t.Fatal(err)
		}
		err = g.Replica.ReleaseReplica(t.Context())
		if isReleased := g.State().Record().NeedsNoReplica; isReleased != (damage == nil) || isReleased != (err == nil) {
			t.Errorf("the disk is %s, and the replica is released: %t, %v", what, isReleased, err)
		}
	}
}

// TestReplicaOutlastsATruncatedQcow2 cuts off the data of an image whose length, unlike that of a raw one, says nothing.
func TestReplicaOutlastsATruncatedQcow2(t *testing.T) {
	needtest.QEMU(t)
	t.Parallel()
	for _, cut := range []int64{0, 1 << 17} {
		g, path := newUnprotectedGuest(t, specs.Disk{Name: "d", Size: 1 << 20, Format: specs.FormatQcow2})
		for _, command := range [][]string{{"qemu-img", "create", "-f", "qcow2", path, "1M"}, {"qemu-io", "-c", "write 0 256k", path}} {
			if out, err := exec.Command(command[0], command[1:]...).CombinedOutput(); err != nil {
				t.Fatalf("%v: %s", err, out)
			}
		}
		info, err := os.Stat(path)
		if err != nil || os.Truncate(path, info.Size()-cut) != nil {
			t.Fatal("cannot truncate the image", err)
		}
		if err := g.Replica.ReleaseReplica(t.Context()); g.State().Record().NeedsNoReplica != (cut == 0) || (err == nil) != (cut == 0) {
			t.Errorf("%d bytes are missing, and the replica is released: %t, %v", cut, g.State().Record().NeedsNoReplica, err)
		}
	}
}

// newUnprotectedGuest returns a guest of this node with the disk d, and the path at which the caller creates that disk.
func newUnprotectedGuest(t *testing.T, d specs.Disk) (*Guest, string) {
	g := newIdleGuest(t)
	statetest.SetState(g, func(s *statetest.StateFields) {
		s.Record.Spec.Disks, s.Record.Spec.Protection.Level = []specs.Disk{d}, specs.ProtectNone
		s.Deadline, s.Detached = math.MaxInt64, true
	})
	path := g.DiskFile(d).Path
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		t.Fatal(err)
	}
	return g, path
}
