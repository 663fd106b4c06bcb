package backup

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/snapshot/memory"
	"vmctl/snapshot/repository"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// TakeSnapshot implements api.Snapshotter.
func (s *Snapshots) TakeSnapshot(ctx context.Context, name string, options api.SnapshotOptions, tell func(api.SnapshotWork)) (api.SnapshotWork, error) {
	g, err := s.Commands.Own(name)
	if err != nil {
		return api.SnapshotWork{}, err
	}
	if !g.Protect.Moves.Begin() {
		return api.SnapshotWork{}, busyDisks("take a snapshot of", g)
	}
	defer g.Protect.Moves.End()
	made, warnings, err := s.take(ctx, g, options, "", tell)
	if err != nil {
		return api.SnapshotWork{}, snapshotError("take a snapshot of "+g.Name(), err)
	}
	list, err := s.list(ctx)
	if err != nil {
		return api.SnapshotWork{}, err
	}
	view := s.view(list, made)
	return api.SnapshotWork{VM: g.Name(), Snapshot: made.Name, Phase: api.SnapshotDone, Progress: 1, DoneBytes: made.Bytes, TotalBytes: made.Bytes, Result: &view, Warnings: warnings}, nil
}

func busyDisks(word string, g *guest.Guest) error {
	return api.Errorf(api.Conflict, "%s %s: its disks are in use by another snapshot, backup, export, restore or disk move", word, g.Name()).WithHint("Try again when that is done.")
}

// take snapshots a guest. If options has no name, take generates one that starts with prefix.
func (s *Snapshots) take(ctx context.Context, g *guest.Guest, options api.SnapshotOptions, prefix string, tell func(api.SnapshotWork)) (made kept, warnings []string, err error) {
	c := s.Commands
	shelf, err := s.Local.Shelf(ctx)
	if err != nil {
		return made, nil, err
	}
	all, err := s.list(ctx)
	if err != nil {
		return made, nil, err
	}
	mine := ofGuest(all, g.ID)
	taken := func(name string) bool { return slices.ContainsFunc(mine, func(k kept) bool { return k.Name == name }) }
	if options.Name == "" {
		options.Name = snapshot.NewName(prefix, time.Now(), taken)
	}
	if err := snapshot.CheckName(options.Name); err != nil {
		return made, nil, api.Errorf(api.Usage, "%v", err)
	}
	if taken(options.Name) {
		return made, nil, api.Errorf(api.Conflict, "%s has a snapshot %s already", g.Name(), options.Name).WithHint("Use another name, or remove that one with `vmctl snapshot rm %s %s`.", g.Name(), options.Name)
	}
	work := api.SnapshotWork{VM: g.Name(), Snapshot: options.Name, Phase: api.SnapshotTaking}
	tell(work)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer watchSpace(ctx, c.StateDir, cancel)()
	put, err := s.keepNow(ctx, g, options, shelf, work, tell)
	if errors.Is(err, memory.ErrPart) {
		c.Log.Info("the guest is taken again, with all of its memory", "vm", g.Name(), "reason", err)
		put, err = s.keepNow(ctx, g, options, shelf, work, tell)
	}
	if err != nil {
		return made, nil, because(ctx, err)
	}
	made = kept{put, shelf, []string{c.Node}}
	if err := g.Write(func(r *records.Guest) { r.Snapshots = made.From() }); err != nil {
		warnings = append(warnings, fmt.Sprintf("it is not on record that the guest goes on from the snapshot: %v", err))
	}
	c.Journal.Record(events.Info, "snapshot-taken", g.Name(), fmt.Sprintf("snapshot %s of %s taken; the guest stood still for %d ms", made.Name, g.Name(), made.Pause.Milliseconds()))
	return made, warnings, nil
}

// captureAndStore captures the guest at one point in time and writes the capture to the store. If
// it fails with memory.ErrPart, the next call captures all of the memory instead of a delta.
func (s *Snapshots) keepNow(ctx context.Context, g *guest.Guest, options api.SnapshotOptions, shelf *snapshot.Shelf, work api.SnapshotWork, tell func(api.SnapshotWork)) (put snapshot.Snapshot, err error) {
	c := s.Commands
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	taking, instant, err := s.instant(ctx, g, shelf, options)
	if err != nil {
		return put, because(ctx, err)
	}
	defer func() {
		if failed := instant.Close(ctx); failed != nil {
			c.Log.Warn("cannot end what a snapshot was read from", "vm", g.Name(), "error", failed)
		}
	}()
	defer task.Start(ctx, func(ctx context.Context) {
		if err := instant.Changes(ctx); err != nil {
			cancel(err)
		}
	})()
	if work.Phase = api.SnapshotStoring; taking.Memory != nil {
		work.TotalBytes = taking.Memory.Size()
	}
	for _, d := range taking.Disks {
		work.TotalBytes += d.Size
	}
	put, err = shelf.Put(ctx, taking, func(read int64) {
		now := work
		now.DoneBytes, now.Progress = read, float64(read)/float64(max(work.TotalBytes, 1))
		tell(now)
	})
	if errors.Is(err, memory.ErrPart) {
		instant.Forget()
	}
	if err != nil {
		return put, because(ctx, err)
	}
	if err := instant.Kept(ctx); err != nil {
		c.Log.Info("the next snapshot reads the disks whole", "vm", g.Name(), "reason", err)
	}
	return put, nil
}

// causeOr returns the cause of ctx's cancellation, or err if ctx is still active.
func because(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	return err
}

// capture takes a point-in-time capture of the guest. The caller must close the capture.
func (s *Snapshots) instant(ctx context.Context, g *guest.Guest, shelf *snapshot.Shelf, options api.SnapshotOptions) (t snapshot.Taking, taken *replication.Instant, err error) {
	g.Op.Lock()
	defer g.Op.Unlock()
	if err := s.Commands.Settled(ctx, g, "take a snapshot of"); err != nil {
		return t, nil, err
	}
	m, err := g.Risen(ctx)
	if err != nil {
		return t, nil, err
	}
	now, spec := g.Now(), g.Spec()
	sizes, err := g.Protect.Sizes(ctx)
	if err != nil {
		return t, nil, err
	}
	t.Record = snapshot.Record{
		ID: rand.Text(), VM: g.ID, Name: options.Name, Node: s.Commands.Node, Description: options.Description, Before: now.Record.Snapshots,
		Spec: spec, QEMU: s.QEMU, RunState: string(vm.StateStopped), Time: time.Now(), Backup: options.Backup, Passing: options.Passing,
	}
	for _, d := range sizes {
		t.Disks = append(t.Disks, snapshot.Disk{Name: d.Name, Size: d.Size})
	}
	t.Boot = bootFiles(g.Layout, spec)
	if m == nil {
		for _, d := range spec.Disks {
			t.Files = append(t.Files, g.Stamp(d))
		}
		taken, err = g.Protect.Instants.TakeOff(ctx, replication.Taking{ID: t.ID, Passing: options.Passing})
	} else {
		taken, err = g.Protect.Instants.Take(ctx, m, replication.Taking{
			ID: t.ID, Passing: options.Passing, Memory: !options.NoMemory, Quiesce: options.Quiesce, Usable: func(id string) bool { return shelf.Remembers(ctx, g.ID, id) },
		})
	}
	if err != nil {
		return t, nil, err
	}
	t.Quiesced = m != nil && options.Quiesce
	t.Time, t.Pause, t.RunState = taken.Time, taken.Pause, taken.RunState
	t.Memory, t.Devices, t.Record.Memory = taken.Memory, taken.Devices, taken.Memory != nil
	t.Since = taken.Since
	if t.Earlier, err = taken.Earlier(ctx); err != nil {
		s.Commands.Log.Info("the disks are read whole", "vm", g.Name(), "reason", err)
	}
	if t.Changed = taken.Changed; m == nil {
		t.Earlier, t.Changed = append(t.Earlier, now.Record.Snapshots...), func(ctx context.Context, disk int, earlier string) (repository.Extents, error) {
			if changed, err := taken.Changed(ctx, disk, earlier); err == nil {
				return changed, nil
			}
			return shelf.Untouched(ctx, t.Record, disk, earlier)
		}
	}
	t.Open, t.Same, t.Expires = taken.Disk, taken.Same, expiresAt(taken.Time, options.ExpiresAfter())
	return t, taken, nil
}

func bootFiles(l vm.Layout, spec vm.Spec) map[string]string {
	files := map[string]string{}
	if spec.Kernel != "" {
		files[snapshot.Kernel] = l.Kernel()
	}
	if spec.Initrd != "" {
		files[snapshot.Initrd] = l.Initrd()
	}
	return files
}

// progressInterval is the time between two progress reports.
const tellEvery = 200 * time.Millisecond

// spaceCheckInterval is how often watchSpace checks the free space.
const spaceLook = time.Second

// watchSpace calls abort when the free space in dir falls below the reserve for guests. The first
// check runs before watchSpace returns.
func watchSpace(ctx context.Context, dir string, end context.CancelCauseFunc) (stop func()) {
	short := func() bool {
		free, total, err := disk.Space(dir)
		if err != nil || free >= snapshot.Spare(total) {
			return false
		}
		end(fmt.Errorf("%w: only %v are free in %s, and guests need them", vm.ErrNoRoom, vm.Size(free)/vm.MiB*vm.MiB, dir))
		return true
	}
	if short() {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ctx.Err() == nil && !short() {
			timer := time.NewTimer(spaceLook)
			select {
			case <-timer.C:
			case <-ctx.Done():
			}
			timer.Stop()
		}
	}()
	return func() { cancel(); <-done }
}
