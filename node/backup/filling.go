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
	// fillLook is how often it is looked for guests whose disks are in a backup: those of an
	// earlier agent, and those that were taken on.
	fillLook = time.Second
	// fillAgain is the time until disks are filled again after a failure.
	fillAgain = 10 * time.Second
)

// fillings are the guests of this node whose disks are in a backup, and are seen to. The zero
// value is ready.
type fillings struct {
	mu    sync.Mutex
	under map[string]bool
	fresh chan struct{} // one token: there is a new one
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

// begin says whether nobody sees to the guest yet.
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

// KeepFilling has guests read what their disks lack from backups, and brings the rest while they
// run, until ctx ends. QEMU waits for the next agent then.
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

// errLeft: the guest was removed, or another node owns it.
var errLeft = errors.New("the guest is not this node's any more")

// fill serves the disks of a guest until they lack nothing.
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

// serve has the guest's disks read from the backup until they lack nothing.
func (b *Backups) serve(ctx context.Context, g *guest.Guest, from records.Filling) error {
	ctx, end := context.WithCancel(ctx)
	defer end()
	exports, late := map[string]nbd.Export{}, latecomers{why: map[string]error{}}
	late.tell = func(text string) {
		b.Alarms.Set(alarmWaits, g.Name(), text != "", g.Name()+" waits for its disks: "+text)
	}
	late.tell("") // of an earlier agent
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

// listen opens a socket for QEMU alone. What is there of an earlier agent goes.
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
	if err := os.Chmod(path, 0o666); err != nil { // QEMU is another user; the directory keeps the rest out
		return nil, errors.Join(err, listener.Close())
	}
	return listener, nil
}

// latecomers are the disks that a guest waits for.
type latecomers struct {
	tell func(text string) // empty: it waits for none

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

// pull brings what the disks of a guest lack, whenever it runs, until they lack nothing.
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

// fillDisks fills the disks of a running guest, one after the other.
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

// protectAgain gives a guest the protection that it had in its backup.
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
