package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// ImageDiscarder carries out the discards that QEMU drops while a disk is mirrored. It frees the
// space in the image directly, so it serves only raw disks, and only while nothing in QEMU has to see
// each change: a point-in-time view or a relocation suspends it. Its methods are safe for concurrent use.
type ImageDiscarder struct {
	pid   int
	disks []BlockDevice
	*discardableImages
}

// discardableImages holds the images that may be changed without QEMU, by the slot number of their disk.
type discardableImages struct {
	mu      sync.RWMutex // read-locked during a discard
	qemuPID int          // 0 while no ImageDiscarder is open
	files   map[int]*os.File
	holds   map[imageHold]bool
	changes uint64 // counts the holds and their ends, either of which outdates a query of QEMU's nodes

	inFlight atomic.Int32 // discards in progress
}

// imageHold is a reason for which all changes to a disk must go through QEMU.
type imageHold struct {
	slot   int
	reason string
}

const (
	heldForView       = "view"
	heldForRelocation = "relocation"
)

// NewImageDiscarder returns a closed ImageDiscarder for disks of the QEMU with the given process ID.
func NewImageDiscarder(pid int, disks []BlockDevice) *ImageDiscarder {
	return &ImageDiscarder{pid, disks, new(discardableImages)}
}

// ImageDiscarder returns a closed ImageDiscarder for the machine's local disks. It does not contact QEMU.
func (m *Machine) ImageDiscarder() *ImageDiscarder {
	return &ImageDiscarder{m.guard.QEMUPID(), m.writeTrackerOn(lazyMonitor{m}, "", "").Disks, &m.images}
}

// Open opens the images. Discards are ignored until then.
func (i *ImageDiscarder) Open(ctx context.Context) (err error) {
	i.mu.Lock()
	i.qemuPID = i.pid
	i.mu.Unlock()
	for _, d := range i.disks {
		err = errors.Join(err, i.open(ctx, d))
	}
	return err
}

// Close waits for discards in progress, and closes the images.
func (i *ImageDiscarder) Close() {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.qemuPID = 0
	i.changes++
	for slot := range i.files {
		i.close(slot)
	}
}

// Discard frees the allocated parts of a range of the disk with the given index. It first passes each
// part to before, and stops if that fails. The guest's discard of the range must be in flight
// throughout. Discard never calls QEMU, whose main loop may be waiting for that request.
func (i *ImageDiscarder) Discard(diskIndex int, off, length int64, before func(off, length int64) error) error {
	i.mu.RLock()
	defer i.mu.RUnlock()
	if file := i.files[i.disks[diskIndex].SlotNumber]; file != nil {
		i.inFlight.Add(1)
		defer i.inFlight.Add(-1)
		return disk.Discard(file, off, length, before)
	}
	return nil
}

// IsDiscarding reports whether this process is carrying out a discard for the guest. It never blocks.
func (m *Machine) IsDiscarding() bool { return m.images.inFlight.Load() > 0 }

// hold waits for discards in progress, and ignores the disk's later ones until release.
func (i *discardableImages) hold(d BlockDevice, reason string) {
	if i == nil {
		return
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.holds == nil {
		i.holds = map[imageHold]bool{}
	}
	i.holds[imageHold{d.SlotNumber, reason}] = true
	i.changes++
	i.close(d.SlotNumber)
}

// release ends a hold, and opens the image that the disk has now.
func (i *discardableImages) release(ctx context.Context, d BlockDevice, reason string) {
	if i == nil {
		return
	}
	i.mu.Lock()
	delete(i.holds, imageHold{d.SlotNumber, reason})
	i.changes++
	i.close(d.SlotNumber)
	i.mu.Unlock()
	_ = i.open(ctx, d) // without the image, discards are ignored, which is always allowed
}

func (i *discardableImages) close(slot int) {
	if file := i.files[slot]; file != nil {
		_ = file.Close() // QEMU's flushes cover the freed ranges
		delete(i.files, slot)
	}
}

// open opens the disk's image, if it may be changed without QEMU.
func (i *discardableImages) open(ctx context.Context, d BlockDevice) error {
	for {
		i.mu.RLock()
		changes, pid := i.changes, i.qemuPID
		isHeld := i.holds[imageHold{d.SlotNumber, heldForView}] || i.holds[imageHold{d.SlotNumber, heldForRelocation}]
		i.mu.RUnlock()
		if pid == 0 || isHeld {
			return nil
		}
		file, err := d.openDiscardableImage(ctx, pid)
		if file == nil {
			return err
		}
		if i.store(d.SlotNumber, file, changes) {
			return nil
		}
		_ = file.Close() // it was not used
	}
}

// store keeps file unless a hold has begun or ended since changes was read.
func (i *discardableImages) store(slot int, file *os.File, changes uint64) bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.changes != changes {
		return false
	}
	if i.close(slot); i.files == nil {
		i.files = map[int]*os.File{}
	}
	i.files[slot] = file
	return true
}

// openDiscardableImage returns nil if the disk is not raw, or has a view or a relocation, which an earlier
// agent may have left.
func (d BlockDevice) openDiscardableImage(ctx context.Context, qemuPID int) (*os.File, error) {
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return nil, err
	}
	used, unused := activeNodes(graph, d.SlotNumber)
	isMoving := graph[unused.File].Name != "" || graph[used.Format].hasBitmap(relocationBitmap)
	path := graph[used.File].path()
	if d.Preallocated || isMoving || graph[d.scratchNode()].Name != "" || graph[used.Format].Driver != specs.FormatRaw || disk.IsRBD(path) {
		return nil, nil
	}
	file, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return nil, fmt.Errorf("open disk %s for the guest's discards: %w", d.Name, err)
	}
	if !isOpenIn(qemuPID, file) {
		return nil, errors.Join(fmt.Errorf("open disk %s for the guest's discards: %s is not the file that QEMU uses", d.Name, path), file.Close())
	}
	return file, nil
}

// isOpenIn reports whether a process has file open.
func isOpenIn(pid int, file *os.File) bool {
	image, err := file.Stat()
	return err == nil && len(disk.Descriptors(pid, image)) > 0
}
