package backup

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/snapshot/nbd"
	"vmctl/vm"
)

const (
	// streamPollInterval is how often guests are checked for unfinished instant restores. Polling
	// finds those left by a previous agent and those of guests that this node has taken over.
	fillLook = time.Second
	// streamRetryDelay is the wait before block streaming is retried after a failure.
	fillAgain = 10 * time.Second
)

// streamSet tracks the guests that have an active block streaming job. The zero value is ready to
// use.
type fillings struct {
	mu    sync.Mutex
	under map[string]bool
	fresh chan struct{} // capacity 1; signals a new instant restore
}

func (f *fillings) woken() chan struct{} {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.fresh == nil {
		f.fresh = make(chan struct{}, 1)
	}
	return f.fresh
}

func (f *fillings) wake() {
	select {
	case f.woken() <- struct{}{}:
	default:
	}
}

// begin registers a job for the guest. It returns false if the guest already has a job.
func (f *fillings) begin(id string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.under[id] {
		return false
	}
	if f.under == nil {
		f.under = map[string]bool{}
	}
	f.under[id] = true
	return true
}

func (f *fillings) end(id string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.under, id)
}

// RunStreaming completes instant restores until ctx is cancelled. It serves guests' disk reads from
// their backups, and streams the remaining blocks while the guests run. After it returns, QEMU
// blocks such reads until the next agent serves them.
func (b *Backups) KeepFilling(ctx context.Context) {
	var jobs sync.WaitGroup
	defer leave(&jobs)
	for ctx.Err() == nil {
		for _, g := range b.Commands.Guests.List() {
			if now := g.Now(); now.Record.Filling == nil || !now.Mine() || now.Gone || !b.filling.begin(g.ID) {
				continue
			}
			jobs.Go(func() {
				defer b.filling.end(g.ID)
				if err := b.fill(ctx, g); err != nil && ctx.Err() == nil {
					g.Log.Warn("cannot fill the disks of a guest from its backup", "error", err)
					task.Pause(ctx, fillLook)
				}
			})
		}
		select {
		case <-b.filling.woken():
		case <-time.After(fillLook):
		case <-ctx.Done():
		}
	}
}

// errNotOwner means that the guest was deleted or is now owned by another node.
var errLeft = errors.New("the guest is not this node's any more")

// completeInstantRestore streams the guest's disks from its backup, then re-enables the guest's
// protection.
func (b *Backups) fill(ctx context.Context, g *guest.Guest) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		if g.Await(ctx, func(s *state.State) bool { return s.Gone || !s.Mine() }) == nil {
			cancel(errLeft)
		}
	})()
	from := *g.Now().Record.Filling
	if !from.Whole {
		if err := b.serve(ctx, g, from); err != nil {
			return err
		}
		from.Whole = true
		if err := g.Write(func(r *records.Guest) { r.Filling = &from }); err != nil {
			return err
		}
		b.Commands.Journal.Record(events.Info, "guest-filled", g.Name(), fmt.Sprintf("all disks of %s are here, as its backup of %s has them", g.Name(), from.Time.Local().Format(time.DateTime)))
	}
	b.protectAgain(ctx, g, from)
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return g.Write(func(r *records.Guest) { r.Filling = nil })
}

// serveFromBackup exports the backup's disks to QEMU over NBD until block streaming is complete.
func (b *Backups) serve(ctx context.Context, g *guest.Guest, from records.Filling) error {
	ctx, end := context.WithCancel(ctx)
	defer end()
	exports, late := map[string]nbd.Export{}, latecomers{why: map[string]error{}}
	late.tell = func(text string) {
		b.Alarms.Set(alarmWaits, g.Name(), text != "", g.Name()+" waits for its disks: "+text)
	}
	late.tell("") // clear an alarm left by a previous agent
	for _, d := range from.Disks {
		loan := &snapshot.Loan{
			Disk: snapshot.Disk{Name: d.Name, Size: d.Size}, Key: from.Key, Waits: func(why error) { late.waits(d.Name, from.Place, why) },
			Shelf: func(ctx context.Context) (*snapshot.Shelf, error) { return b.Shelf(ctx, from.Place) },
		}
		exports[d.Name] = loan.Lend(ctx)
	}
	listener, err := listen(g.Layout.Backing())
	if err != nil {
		return err
	}
	served := make(chan error, 1)
	go func() { served <- nbd.NewServer(exports, g.Log).Serve(ctx, listener) }()
	err = b.pull(ctx, g)
	end()
	return errors.Join(err, <-served)
}

// listenForQEMU opens a Unix socket that only QEMU can reach, replacing any stale socket at path.
func listen(path string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	listener, err := net.Listen("unix", path)
	if err != nil {
		return nil, err
	}
	if err := os.Chmod(path, 0o666); err != nil { // QEMU runs as another user; the directory restricts access
		return nil, errors.Join(err, listener.Close())
	}
	return listener, nil
}

// stalledDisks tracks the disks of a guest whose reads are waiting for the backup target.
type latecomers struct {
	tell func(text string) // text is empty when no disk is stalled

	mu  sync.Mutex
	why map[string]error
}

func (l *latecomers) waits(disk, place string, why error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if delete(l.why, disk); why != nil {
		l.why[disk] = why
	}
	for _, why := range l.why {
		l.tell(fmt.Sprintf("place %s cannot be read: %s", place, oneLine(why)))
		return
	}
	l.tell("")
}

// streamUntilDone runs block streaming whenever the guest is running, and retries until all disks
// are complete.
func (b *Backups) pull(ctx context.Context, g *guest.Guest) error {
	for {
		var m *state.Machine
		if err := g.Await(ctx, func(s *state.State) bool { m = s.Machine; return m != nil }); err != nil {
			return err
		}
		err := fillDisks(ctx, g, m)
		if err == nil || ctx.Err() != nil {
			return err
		}
		if _, ended := m.Ended(); !ended {
			b.Commands.Journal.Record(events.Warning, "fill-failed", g.Name(), fmt.Sprintf("not all disks of %s are here, and that is tried again: %s", g.Name(), oneLine(err)))
		}
		task.Pause(ctx, fillAgain)
	}
}

// streamDisks streams the disks of a running guest one at a time, and publishes the progress.
func fillDisks(ctx context.Context, g *guest.Guest, m *state.Machine) error {
	var before, all int64
	disks := g.Now().Record.Filling.Disks
	for _, d := range disks {
		all += d.Size
	}
	for i, d := range disks {
		err := m.FillDisk(ctx, i, func(done, total int64) {
			part := float64(done) / float64(max(total, 1)) * float64(d.Size)
			g.Note(func(s *state.State) { s.Filled = (float64(before) + part) / float64(max(all, 1)) })
		})
		if err != nil {
			return err
		}
		before += d.Size
	}
	return nil
}

// restoreProtection gives the guest the protection level and crash policy that it had when it was
// backed up.
func (b *Backups) protectAgain(ctx context.Context, g *guest.Guest, from records.Filling) {
	was := from.Protection.Level
	if was == vm.ProtectNone || was == "" {
		return
	}
	wanted := map[string]any{"protection": from.Protection}
	if from.OnCrash != "" {
		wanted["restart"] = map[string]string{"on_crash": from.OnCrash}
	}
	change, err := json.Marshal(wanted)
	if err == nil {
		_, err = b.Commands.Change(ctx, g.ID, change, false)
	}
	if err != nil && ctx.Err() == nil {
		b.Commands.Journal.Record(events.Warning, "guest-unprotected", g.Name(), fmt.Sprintf("%s has all of its disks, but not the protection of its backup, which was %s: %s", g.Name(), was, oneLine(err)))
	}
}
