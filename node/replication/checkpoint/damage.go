package checkpoint

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"vmctl/node/replication/undo"
	"vmctl/vm/disk"
)

// ErrImageModified means that something other than replication has changed an image of the replica.
var ErrImageModified = undo.ErrModified

// errImageGone means that an image that replication has written to is missing or empty.
var errImageGone = errors.New("it was deleted or emptied")

func (d DiskImage) undoBase() string { return cmp.Or(d.UndoBase, d.Path) }

func (c ReplicaConfig) boot() undo.Boot { return undo.Boot{ID: c.BootID, Time: c.BootTime} }

// CheckImages examines the images of a closed replica, and changes nothing. IsReplicaDamaged recognizes its errors.
func (c ReplicaConfig) CheckImages() error {
	if !c.WatchesImages {
		return nil
	}

	hasContent := !disk.IsMissing(filepath.Join(c.Dir, identityFile))
	for _, d := range c.Disks {
		info, err := os.Stat(d.Path)
		isGone := errors.Is(err, fs.ErrNotExist) || (err == nil && info.Mode().IsRegular() && info.Size() == 0)
		if isGone && hasContent && !disk.IsDevice(d.Path) {
			return fmt.Errorf("%s: %w", d.Path, errImageGone)
		}

		err = undo.CheckImage(d.Path, d.undoBase(), c.boot())
		if !errors.Is(err, undo.ErrModified) { // opening the image reports other errors
			continue
		}
		if info != nil && info.Mode().IsRegular() && info.Size() != d.Size {
			return fmt.Errorf("%w; %w: %d bytes, want %d", err, undo.ErrWrongDiskSize, info.Size(), d.Size)
		}
		return err
	}
	return nil
}

// CheckImages returns ErrImageModified if another program has changed an image. The replica must then be rebuilt.
func (r *Replica) CheckImages() error {
	for _, d := range r.config.Disks {
		err := r.disks[d.Name].CheckImage()
		if err != nil {
			return err
		}
	}
	return nil
}

// ForgetImageChanges makes CheckImages accept the present content of a closed replica's images.
func (c ReplicaConfig) ForgetImageChanges() (err error) {
	for _, d := range c.Disks {
		err = errors.Join(err, undo.RemoveStamp(d.undoBase()))
	}
	return err
}

// DropDamagedMemory is replica.Replica.DropDamagedMemory.
func (r *Replica) DropDamagedMemory(ctx context.Context) (path string) {
	return r.replica.DropDamagedMemory(ctx)
}
