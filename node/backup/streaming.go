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
	"vmctl/vm"
	"vmctl/vm/nbd"
)

const (
	// streamPollInterval is how often guests are checked for disks that must still be streamed from
	// a backup (instant restore). Polling finds the restores that an agent restart interrupted, and
	// those of guests that have moved to this node.
	streamPollInterval = time.Second
	// streamRetryDelay is the wait before block streaming is retried after a failure.
	streamRetryDelay = 10 * time.Second
)

// streamSet tracks the guests that have an active block streaming job. The zero value is ready to
// use.
type streamSet struct {
	mu     sync.Mutex
	active map[string]bool
	wakeup chan struct{} // capacity 1; signals a new instant restore
}

func (f *streamSet) wakeupChan() chan struct{} {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.wakeup == nil {
		f.wakeup = make(chan struct{}, 1)
	}
	return f.wakeup
}

func (f *streamSet) wake() {
	select {
	case f.wakeupChan() <- struct{}{}:
	default:
	}
}

// begin registers a job for the guest. It returns false if the guest already has a job.
func (f *streamSet) begin(id string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.active[id] {
		return false
	}
	if f.active == nil {
		f.active = map[string]bool{}
	}
	f.active[id] = true
	return true
}

func (f *streamSet) end(id string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.active, id)
}

// RunInstantRestores completes instant restores until ctx is cancelled. It serves guests' disk
// reads from their backups, and streams the remaining blocks while the guests run. After it
// returns, a read of a block that is not streamed yet waits until the next agent serves it.
func (b *Manager) RunInstantRestores(ctx context.Context) {
	var jobs sync.WaitGroup
	defer waitForShutdown(&jobs)
	for ctx.Err() == nil {
		for _, g := range b.Guests.List() {
			if now := g.State(); now.Record().InstantRestore == nil || !now.IsOwner() || now.Removed() || !b.streams.begin(g.ID) {
				continue
			}
			jobs.Go(func() {
				defer b.streams.end(g.ID)
				if err := b.completeInstantRestore(ctx, g); err != nil && ctx.Err() == nil {
					g.Log.Warn("cannot stream the disks of a guest from its backup", "error", err)
					task.Sleep(ctx, streamPollInterval)
				}
			})
		}
		select {
		case <-b.streams.wakeupChan():
		case <-time.After(streamPollInterval):
		case <-ctx.Done():
		}
	}
}

// errNotOwner means that the guest was deleted or is now owned by another node.
var errNotOwner = errors.New("this node no longer owns the guest")

// completeInstantRestore streams the guest's disks from its backup, then re-enables the guest's
// protection.
func (b *Manager) completeInstantRestore(ctx context.Context, g *guest.Guest) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		if g.Await(ctx, func(s *state.State) bool { return s.Removed() || !s.IsOwner() }) == nil {
			cancel(errNotOwner)
		}
	})()
	from := *g.State().Record().InstantRestore
	if !from.Complete {
		if err := b.serveFromBackup(ctx, g, from); err != nil {
			return err
		}
		from.Complete = true
		if err := g.UpdateRecord(func(r *records.Guest) { r.InstantRestore = &from }); err != nil {
			return err
		}
		b.Journal.Record(events.Info, "guest-filled", g.Name(), fmt.Sprintf("all disks of %s are now local, restored from its backup of %s", g.Name(), from.Time.Local().Format(time.DateTime)))
	}
	b.restoreProtection(ctx, g, from)
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return g.UpdateRecord(func(r *records.Guest) { r.InstantRestore = nil })
}

// serveFromBackup exports the backup's disks to QEMU over NBD until block streaming is complete.
func (b *Manager) serveFromBackup(ctx context.Context, g *guest.Guest, from records.InstantRestore) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	exports, stalled := map[string]nbd.Export{}, stalledDisks{causes: map[string]error{}}
	stalled.notify = func(text string) {
		b.Alarms.RaiseOrClear(alarmGuestWaitsForBackup, g.Name(), text != "", g.Name()+" waits for its disks: "+text)
	}
	stalled.notify("") // clear an alarm left by a previous agent
	for _, d := range from.Disks {
		export := &snapshot.InstantRestoreDisk{
			Disk: snapshot.Disk{Name: d.Name, Size: d.Size}, SnapshotKey: from.Key, OnStall: func(cause error) { stalled.update(d.Name, from.Target, cause) },
			OpenStore: func(ctx context.Context) (*snapshot.Store, error) { return b.OpenTargetStore(ctx, from.Target) },
		}
		exports[d.Name] = export.NBDExport(ctx)
	}
	listener, err := listenForQEMU(g.Layout.InstantRestoreNBDSocket())
	if err != nil {
		return err
	}
	served := make(chan error, 1)
	go func() { served <- nbd.NewServer(exports, g.Log).Serve(ctx, listener) }()
	err = b.streamUntilDone(ctx, g)
	cancel()
	return errors.Join(err, <-served)
}

// listenForQEMU opens a Unix socket that only QEMU can reach, replacing any stale socket at path.
func listenForQEMU(path string) (net.Listener, error) {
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
type stalledDisks struct {
	notify func(text string) // text is empty when no disk is stalled

	mu     sync.Mutex
	causes map[string]error
}

func (l *stalledDisks) update(disk, target string, cause error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if delete(l.causes, disk); cause != nil {
		l.causes[disk] = cause
	}
	for _, cause := range l.causes {
		l.notify(fmt.Sprintf("target %s cannot be read: %s", target, oneLine(cause)))
		return
	}
	l.notify("")
}

// streamUntilDone runs block streaming whenever the guest is running, and retries until all disks
// are complete.
func (b *Manager) streamUntilDone(ctx context.Context, g *guest.Guest) error {
	for {
		var m *state.Machine
		if err := g.Await(ctx, func(s *state.State) bool { m = s.Machine(); return m != nil }); err != nil {
			return err
		}
		err := streamDisks(ctx, g, m)
		if err == nil || ctx.Err() != nil {
			return err
		}
		if _, ended := m.Exited(); !ended {
			b.Journal.Record(events.Warning, "fill-failed", g.Name(), fmt.Sprintf("streaming the disks of %s failed and will be retried: %s", g.Name(), oneLine(err)))
		}
		task.Sleep(ctx, streamRetryDelay)
	}
}

// streamDisks streams the disks of a running guest one at a time, and publishes the progress.
func streamDisks(ctx context.Context, g *guest.Guest, m *state.Machine) error {
	var before, totalSize int64
	disks := g.State().Record().InstantRestore.Disks
	for _, d := range disks {
		totalSize += d.Size
	}
	for i, d := range disks {
		err := m.StreamFromBacking(ctx, i, func(done, total int64) {
			part := float64(done) / float64(max(total, 1)) * float64(d.Size)
			g.SetInstantRestoreProgress((float64(before) + part) / float64(max(totalSize, 1)))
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
func (b *Manager) restoreProtection(ctx context.Context, g *guest.Guest, from records.InstantRestore) {
	level := from.Protection.Level
	if level == vm.ProtectNone || level == "" {
		return
	}
	wanted := map[string]any{"protection": from.Protection}
	if from.OnCrash != "" {
		wanted["restart"] = map[string]string{"on_crash": from.OnCrash}
	}
	change, err := json.Marshal(wanted)
	if err == nil {
		_, err = b.editor.Change(ctx, g.ID, change, false)
	}
	if err != nil && ctx.Err() == nil {
		b.Journal.Record(events.Warning, "guest-unprotected", g.Name(), fmt.Sprintf("the disks of %s are restored, but its protection %s could not be re-enabled: %s", g.Name(), level, oneLine(err)))
	}
}
