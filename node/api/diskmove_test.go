package api

import (
	"context"
	"testing"
)

// MoveDisk simulates relocating the disk "my disk" and rejects all other disks. With Force it fails
// midway.
func (f *fakeBackend) MoveDisk(_ context.Context, name, disk string, options DiskMoveOptions, onProgress func(DiskMove)) (DiskMove, error) {
	if disk != "my disk" {
		return DiskMove{}, Errorf(NotFound, "no disk %s", disk)
	}
	m := DiskMove{VM: name, Disk: disk, To: options.Directory, Format: options.Format, State: DiskCopying}
	onProgress(m)
	if options.Force {
		return m, Errorf(Failed, "in the middle")
	}
	m.State = DiskMoved
	return m, nil
}

// TestMoveDiskIsForwardedToOwner checks that a relocation reaches the owner through the other node,
// with a disk name that needs URL escaping.
func TestMoveDiskIsForwardedToOwner(t *testing.T) {
	_, _, c, _ := startPair(t)
	updates := 0
	onProgress := func(DiskMove) error { updates++; return nil }
	last, err := c.MoveDisk(t.Context(), "web", "my disk", DiskMoveOptions{Directory: "/srv", Format: "raw"}, onProgress)
	if err != nil || last.State != DiskMoved || last.Disk != "my disk" || last.To != "/srv" || last.Format != "raw" || updates != 2 {
		t.Errorf("%+v after %d progress updates: %v", last, updates, err)
	}
	if _, err := c.MoveDisk(t.Context(), "web", "my disk", DiskMoveOptions{Force: true}, onProgress); err == nil || AsError(err).Message != "in the middle" {
		t.Errorf("a failing disk relocation: %v", err)
	}
	for _, disk := range []string{"other", "", "..", "a/../b"} {
		if _, err := c.MoveDisk(t.Context(), "web", disk, DiskMoveOptions{}, onProgress); err == nil || AsError(err).Code != NotFound {
			t.Errorf("disk %q: %v", disk, err)
		}
	}
}
