package snapshots

import (
	"context"
	"errors"
	"os"
	"slices"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/replication"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// Capture is a guest at one point in time, which a clone or an export reads without a snapshot in between. Only the goroutine of its
// command may use it.
type Capture struct {
	snapshot.Record
	Warnings []string

	guest    *guest.Guest
	request  snapshot.PutRequest
	captured *replication.SnapshotCapture
	opened   map[string]*disk.Contents // by the disk's name
	checks   []func() error            // whether the opened disks have stayed as they were
	closers  []func() error
}

// WithCapture captures a guest as for a snapshot with the given options, and calls use. The guest's disks stay as they are until
// that returns, and a stopped guest cannot be started. attempt, such as "clone", begins the message of an error.
func (s *Service) WithCapture(ctx context.Context, g *guest.Guest, attempt string, options api.SnapshotOptions,
	use func(context.Context, *Capture) error,
) error {
	err := g.Do(ctx, guest.Command{Kind: operation.Snapshot, Attempt: attempt}, func(ctx context.Context, op *guest.Operation) error {
		if now := g.State(); !now.IsRunning() && !now.ShouldRun() {
			if err := op.Claim(ctx, attempt, operation.Power); err != nil {
				return err
			}
		}

		c := &Capture{guest: g, opened: map[string]*disk.Contents{}}
		options.Passing = true
		options, c.Warnings = withoutImpossibleMemory(g, options)
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		if !options.NoMemory && g.IsRunning() { // the memory may be spooled there
			defer watchSpace(ctx, s.StateDir, cancel)()
		}

		var whyNotQuiesced, err error
		how := captureOptions{SnapshotOptions: options, onFailedFreeze: func(cause error) { whyNotQuiesced = cause }}
		c.request, c.captured, err = s.capture(ctx, g, nil, how)
		if err != nil {
			return snapshotError(attempt+" "+g.Name(), causeOr(ctx, err))
		}
		defer c.close(ctx)

		c.Record = c.request.Record
		if c.CheckDisksMatchSpec() != nil {
			return api.Errorf(api.Conflict, "%s %s: one of its disks is being plugged in or out", attempt, g.Name()).WithHint("Try again in a moment.")
		}
		if whyNotQuiesced != nil && !c.Quiesced {
			c.Warnings = append(c.Warnings, s.reportFailedFreeze(c.Record, whyNotQuiesced))
		}
		return use(ctx, c)
	})
	if err != nil && g.IsRemoved() { // whichever step has failed, that is why
		return api.Errorf(api.NotFound, "%s %s: it has been removed", attempt, g.Name())
	}
	return err
}

func (c *Capture) close(ctx context.Context) {
	var err error
	for _, closeOne := range c.closers {
		err = errors.Join(err, closeOne())
	}

	err = errors.Join(err, c.captured.Close(ctx))
	if err != nil {
		c.guest.Log.Warn("cannot release a capture", "error", err)
	}
}

// Read calls read, and fails unless all that it has read from the disks belongs to the captured point in time.
func (c *Capture) Read(ctx context.Context, read func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		if err := c.captured.WaitUntilInvalid(ctx); err != nil {
			cancel(err)
		}
	})()

	err := read(ctx)
	if err == nil {
		err = c.checkValid()
	}
	if err != nil {
		return causeOr(ctx, err)
	}
	return nil
}

func (c *Capture) checkValid() error {
	err := c.captured.CheckValid()
	for _, check := range c.checks {
		err = errors.Join(err, check())
	}
	return err
}

// OpenDisk returns the contents of a disk. They can be read until ctx or the capture ends.
func (c *Capture) OpenDisk(ctx context.Context, name string) (*disk.Contents, error) {
	if contents := c.opened[name]; contents != nil {
		return contents, nil
	}
	i := slices.IndexFunc(c.Disks, func(d snapshot.Disk) bool { return d.Name == name })
	if i < 0 {
		return nil, api.Errorf(api.NotFound, "%s has no disk %s", c.Spec.Name, name)
	}

	d := c.Spec.Disks[i]
	if !c.captured.IsLive() {
		c.checks = append(c.checks, c.guest.WatchForWriters(d))
	}
	contents, err := c.openContents(ctx, i)
	if err != nil {
		return nil, err
	}
	if d.Preallocate || d.IsFirmwareOrTPM() { // their writes must not need space
		contents.File = nil
	}
	c.opened[name] = contents
	return contents, nil
}

func (c *Capture) openContents(ctx context.Context, i int) (*disk.Contents, error) {
	file, err := c.openRawFile(ctx, c.Spec.Disks[i])
	if err != nil {
		return nil, err
	}
	if file != nil && !c.captured.IsLive() {
		return disk.FileContents(file, c.Disks[i].Size)
	}

	view := snapshot.NewDiskView(ctx, func(ctx context.Context) (snapshot.PointInTimeDiskReader, error) { return c.captured.OpenDisk(ctx, i) })
	stop := task.Start(ctx, func(ctx context.Context) {
		<-ctx.Done()
		_ = view.Close() // a read may wait for a frozen QEMU
	})
	c.closers = append(c.closers, func() error {
		stop()
		return view.Close()
	})
	data, err := view.DataRanges()
	if err != nil {
		return nil, err
	}

	contents := disk.NewContents(view, c.Disks[i].Size, data)
	if file != nil && c.captured.IsOpenInQEMU(file) {
		contents.File, contents.Overwritten = file, view.OverwrittenRanges
	}
	return contents, nil
}

// openRawFile returns nil unless the disk is a raw image on a local file system.
func (c *Capture) openRawFile(ctx context.Context, d specs.Disk) (*os.File, error) {
	image := c.guest.DiskFile(d)
	if image.Format != specs.FormatRaw || !disk.IsLocalFile(ctx, image.Path) {
		return nil, nil
	}

	file, err := os.Open(image.Path)
	if err != nil {
		return nil, err
	}
	c.closers = append(c.closers, file.Close)
	return file, nil
}

// IdleImage returns the image of a disk that OpenDisk has opened, if a tool can read the captured contents from it.
func (c *Capture) IdleImage(name string) (_ vm.DiskFile, isIdle bool) {
	i := slices.IndexFunc(c.Spec.Disks, func(d specs.Disk) bool { return d.Name == name })
	if i < 0 || c.captured.IsLive() {
		return vm.DiskFile{}, false
	}
	image := c.guest.DiskFile(c.Spec.Disks[i])
	return image, !disk.IsRBD(image.Path) // librbd needs more memory than an export may use
}

// Put writes the capture to a store that is not this node's. A later attempt reuses what an interrupted one has written.
func (c *Capture) Put(ctx context.Context, to *snapshot.Store, progress func(read, total int64)) (stored snapshot.Snapshot, _ error) {
	var disks []*disk.Contents
	var total int64
	for _, d := range c.Disks {
		contents, err := c.OpenDisk(ctx, d.Name)
		if err != nil {
			return stored, err
		}
		disks = append(disks, contents)
		total += contents.DataSize()
	}

	request := c.request
	request.StaticDisk = func(i int) snapshot.SparseReader { return disks[i] }
	request.CheckConsistent, request.IsResumable = c.checkValid, true
	if request.Memory != nil {
		total += request.Memory.Size()
	}

	progress(0, total)
	err := c.Read(ctx, func(ctx context.Context) (err error) {
		stored, err = to.Put(ctx, request, func(read int64) { progress(read, total) })
		return err
	})
	return stored, err
}
