package disks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/replication"
	"vmctl/node/task"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

const (
	conversionPollInterval = time.Second

	// The wait after a failed conversion doubles between these limits, because each attempt may copy the whole disk.
	minConversionRetry = 30 * time.Second
	maxConversionRetry = 30 * time.Minute
)

// errInternalSnapshots means that an image is left alone, because it is safe as it is, and holds more than a copy would.
var errInternalSnapshots = errors.New("the image has internal snapshots")

// Converter turns the qcow2 images of SATA disks into raw files, because flushing them after each write is slow, and
// some QEMUs cannot do it. It never converts a file that the user supplied (path=). It also moves streamed disks to their pools.
type Converter struct {
	mover *Mover

	mu       sync.Mutex
	failures map[string]conversionFailure // by the image's path
}

// conversionFailure is the outcome of the last attempt to convert an image.
type conversionFailure struct {
	err   error
	at    time.Time
	delay time.Duration // until the next attempt
}

// NewConverter returns a Converter.
func NewConverter(mover *Mover) *Converter {
	return &Converter{mover: mover, failures: map[string]conversionFailure{}}
}

// Run converts disks and maintains alarmQcow2OnSATA, until ctx is done.
func (c *Converter) Run(ctx context.Context) {
	stopAlarms := task.Start(ctx, func(ctx context.Context) { task.Every(ctx, conversionPollInterval, c.UpdateAlarms) })
	defer stopAlarms()

	task.Every(ctx, conversionPollInterval, func() { c.ConvertDue(ctx) })
}

// canFlushWrites reports whether the guest's QEMU, or else the installed one, keeps FUA writes to a qcow2 image.
func (m *Mover) canFlushWrites(g *guest.Guest) bool {
	machine := g.State().Machine()
	return !m.hardware.LacksFlushFilter() && (machine == nil || !machine.LacksFlushFilter())
}

// qcow2Disks returns the SATA disks in qcow2 format, if this node owns the guest. A template never runs.
func qcow2Disks(g *guest.Guest) (disks []specs.Disk) {
	spec := g.Spec()
	if !spec.DropsFUA() || spec.Template || !g.IsOwner() || g.State().Removed() {
		return nil
	}

	for _, d := range spec.Disks {
		if d.NeedsFlushesIn(g.DiskFile(d).Format) {
			disks = append(disks, d)
		}
	}
	return disks
}

// ConvertDue converts one disk at a time, because each needs room for a second copy. Running guests come first.
func (c *Converter) ConvertDue(ctx context.Context) {
	var running, stopped []*guest.Guest
	for _, g := range c.mover.Guests.List() {
		if g.IsRunning() {
			running = append(running, g)
		} else {
			stopped = append(stopped, g)
		}
	}

	for _, g := range slices.Concat(running, stopped) {
		for _, d := range g.Spec().Disks {
			if !c.isDue(g, d) {
				continue
			}

			path := g.DiskFile(d).Path
			last := c.failureOf(path)
			if ctx.Err() == nil && time.Since(last.at) >= last.delay {
				c.recordOutcome(path, c.convert(ctx, g, d))
			}
		}
		c.mover.forgetArrivedDisks(g)
	}
}

func (c *Converter) isDue(g *guest.Guest, d specs.Disk) bool {
	if c.mover.duePool(g, d) != "" {
		return true
	}
	if !slices.ContainsFunc(qcow2Disks(g), func(other specs.Disk) bool { return other.Name == d.Name }) {
		return false
	}

	now, file := g.State(), g.DiskFile(d)
	isStreaming := now.Record().InstantRestore != nil
	if d.Format != specs.FormatQcow2 && c.mover.canFlushWrites(g) { // the user has moved the disk to that format
		return false
	}
	return file.Path != d.Path && !isStreaming && mayMoveInBackground(now)
}

func (c *Converter) failureOf(path string) conversionFailure {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.failures[path]
}

func (c *Converter) recordOutcome(path string, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil {
		delete(c.failures, path)
		return
	}

	delay := min(max(2*c.failures[path].delay, minConversionRetry), maxConversionRetry)
	c.failures[path] = conversionFailure{err: err, at: time.Now(), delay: delay}
}

// convert returns nil also if the conversion has given way to a command, or to a start or stop of the guest.
func (c *Converter) convert(ctx context.Context, g *guest.Guest, d specs.Disk) error {
	err := g.Do(ctx, guest.Command{Kind: operation.ConvertDisk}, func(ctx context.Context, _ *guest.Operation) error {
		machine := g.State().Machine()
		err := c.relocate(ctx, g, d.Name)
		if ctx.Err() != nil || g.State().Machine() != machine || !c.isDue(g, d) {
			return nil
		}
		return err
	})
	if errors.Is(err, guest.ErrBusy) || errors.Is(err, replication.ErrGuestNoLongerStopped) {
		return nil
	}
	if err != nil {
		g.Log.Warn("cannot convert a disk or move it to its pool; vmctl tries again", "disk", d.Name, "error", err)
	}
	return err
}

func (c *Converter) relocate(ctx context.Context, g *guest.Guest, diskName string) error {
	// The disk may have changed before the operation was admitted.
	disks := g.Spec().Disks
	i := slices.IndexFunc(disks, func(d specs.Disk) bool { return d.Name == diskName })
	if i < 0 || !c.isDue(g, disks[i]) {
		return nil
	}

	file := g.DiskFile(disks[i])
	hasSnapshots := disk.HasInternalSnapshots(file.Path, file.Format)
	if hasSnapshots && c.mover.canFlushWrites(g) {
		return errInternalSnapshots
	}
	if !g.IsRunning() {
		g.Primary.Relocator.RemoveLeftoverFiles() // an interrupted copy takes the room of the next
	}

	options := c.inPlace(file.Path)
	options.Force = hasSnapshots // keepImage saves them
	if pool := c.mover.duePool(g, disks[i]); pool != "" {
		options.Pool = pool
		options.Directory = ""
	}

	var status api.DiskMove
	var relocation replication.DiskRelocation
	err := g.StepInBackground(ctx, func() (err error) {
		status, relocation, err = c.mover.plan(ctx, g, diskName, options)
		return err
	})
	if err != nil || status.State == api.DiskMoved {
		return err
	}

	err = disk.CheckFreeSpaceReserve(filepath.Dir(relocation.To.Path), relocation.RequiredBytes)
	if err != nil {
		return err
	}

	if hasSnapshots {
		settle, err := c.keepImage(g, disks[i])
		if err != nil {
			return fmt.Errorf("keep its internal snapshots: %w", err)
		}
		defer settle()
	}

	_, err = c.mover.execute(ctx, g, status, relocation, func(api.DiskMove) {})
	if err != nil {
		return fmt.Errorf("copy it to %s: %w", relocation.To.Path, err)
	}
	return nil
}

// keepImage makes a disk's image outlast the relocation that follows, whenever that is interrupted. settle must be called afterwards.
func (c *Converter) keepImage(g *guest.Guest, d specs.Disk) (settle func(), err error) {
	file := g.DiskFile(d)
	kept, err := g.LinkDiskFile(d.Name+"-snapshots", file)
	if err != nil {
		return nil, err
	}

	return func() {
		if g.DiskFile(d) == file {
			_ = os.Remove(kept) // a second name takes no room
			return
		}

		text := fmt.Sprintf("the former image of disk %s of %s, with its internal snapshots, is kept in %s on node %s until you delete it",
			d.Name, g.Name(), kept, c.mover.Node)
		c.mover.Journal.Record(events.Warning, "disk-moved", g.Name(), text)
	}, nil
}

// inPlace returns the options of a move that makes an image raw and keeps it in its pool or directory.
func (c *Converter) inPlace(path string) api.DiskMoveOptions {
	options := api.DiskMoveOptions{Format: specs.FormatRaw}
	pool := c.mover.pools.Of(path)
	switch {
	case pool == specs.LocalPool || disk.IsHostDevice(path):
		options.Directory = api.DefaultDirectory
	case pool != "" && !c.mover.pools.IsShared(pool):
		options.Pool = pool
	default:
		options.Directory = filepath.Dir(path)
	}
	return options
}

// destinationOf returns the argument DIR of `vmctl vm disk move` that matches inPlace.
func (c *Converter) destinationOf(path string) string {
	options := c.inPlace(path)
	return cmp.Or(options.Pool, options.Directory)
}
