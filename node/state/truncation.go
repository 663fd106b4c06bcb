package state

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// QEMU reports no error for an image that is cut short under it. It reads zeroes, which must never be copied anywhere.

// imageCheckTimeout limits CheckOpenImages on storage that hangs.
const imageCheckTimeout = 30 * time.Second

// CheckOpenImages returns disk.ErrDamaged once an image has been cut short under the running guest. If it returns nil,
// what was read before the call is good. Any other error means that the storage does not answer.
func (g *Guest) CheckOpenImages(ctx context.Context, m *Machine) error {
	images := g.imageFiles(g.State())
	if damage := m.ImageDamage(); damage != nil || len(images) == 0 {
		return damage
	}

	// Later writes can hide the damage from the next agent. The marker is in memory, so it does not fail with a disk.
	pid := m.Guard().QEMUPID()
	marker := filepath.Join(g.Layout.Runtime, fmt.Sprint("cut-short-", pid))
	m.images.readMarker.Do(func() {
		path, err := os.Readlink(marker)
		if err == nil && m.StartedByPreviousAgent {
			m.images.cutShort.Store(&path)
		} else if err == nil {
			_ = os.Remove(marker) // an earlier QEMU had the same process ID
		}
	})

	ctx, cancel := context.WithTimeout(ctx, imageCheckTimeout)
	defer cancel()
	_, err := disk.WithinDeadline(ctx, "the images of "+g.ID, func() (struct{}, error) {
		path := m.images.findCutShort(pid, images)
		if path == "" {
			return struct{}{}, nil
		}
		m.images.cutShort.Store(&path)
		return struct{}{}, os.Symlink(path, marker)
	})
	return cmp.Or(m.ImageDamage(), err)
}

// ImageDamage returns what CheckOpenImages has found, or nil. Nothing can repair that while this QEMU runs. m may be nil.
func (m *Machine) ImageDamage() error {
	if m == nil {
		return nil
	}
	path := m.images.cutShort.Load()
	if path == nil {
		return nil
	}
	return fmt.Errorf("%w: %s was cut short while the guest ran", disk.ErrDamaged, *path)
}

// imageFile says which lengths a disk's image may have.
type imageFile struct {
	path      string
	minLength int64
	// usedLength is where the guest's data ends, or 0 if that is the end of the file. A resize may cut off what lies beyond.
	usedLength int64
}

func (g *Guest) imageFiles(now State) (images []imageFile) {
	for _, d := range now.record.Spec.LocalDisks() {
		file := g.DiskFile(d)
		if file.Format == specs.FormatQcow2 {
			images = append(images, imageFile{path: file.Path, minLength: 1})
			continue
		}

		var mirrored int64
		for _, size := range now.local.Sizes {
			if size.Name == d.Name && now.Protector() != nil { // otherwise the sizes may be those of an earlier QEMU
				mirrored = size.Size
			}
		}
		const padding = 511 // QEMU rounds a file up to whole sectors
		if used := cmp.Or(int64(d.Size), mirrored); used > 0 {
			images = append(images, imageFile{path: file.Path, minLength: min(used, mirrored) - padding, usedLength: used})
		}
	}
	return images
}

// openImages watches the image files that one QEMU has open. The zero value is ready to use.
type openImages struct {
	cutShort   atomic.Pointer[string] // the path of a damaged image
	readMarker sync.Once

	mu       sync.Mutex // held during I/O
	watches  map[string]*disk.TruncationWatch
	isClosed bool
}

// findCutShort returns the path of an image that was cut short, or "". It lets go of files that are not among the images.
func (o *openImages) findCutShort(qemuPID int, images []imageFile) (path string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.isClosed {
		return ""
	}

	former := o.watches
	o.watches = map[string]*disk.TruncationWatch{}
	for _, image := range images {
		info, err := os.Stat(image.path)
		if err != nil || !info.Mode().IsRegular() { // a device reports its own errors
			continue
		}
		isInUse := func() bool { return len(disk.Descriptors(qemuPID, info)) > 0 }

		watch := former[image.path]
		switch {
		case watch != nil && watch.Watches(info):
			delete(former, image.path)
		case isInUse():
			watch = disk.WatchTruncation(image.path, info)
		default:
			continue
		}
		o.watches[image.path] = watch

		isCut := info.Size() < image.minLength || watch.WasCut(info.Size(), cmp.Or(image.usedLength, info.Size()))
		if isCut && isInUse() {
			path = image.path
		}
	}

	for _, watch := range former {
		watch.Close()
	}
	return path
}

// close waits for a check in progress, which may hang.
func (o *openImages) close() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, watch := range o.watches {
		watch.Close()
	}
	o.watches, o.isClosed = nil, true
}
