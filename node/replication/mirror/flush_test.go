package mirror

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/replication/undo"
	"vmctl/store/bubbletest"
	"vmctl/store/durable"
)

// drive observes the replica's images, and controls how their syncs end.
type drive struct {
	mu       sync.Mutex
	unsynced int           // bytes written since the last sync began
	peak     int           // the largest value of unsynced
	log      []string      // "write" and "sync", the latter at its end
	gate     chan struct{} // if not nil, syncs wait until it is closed
	perMiB   time.Duration // how long a sync takes
	failure  error
	syncing  atomic.Int32
}

func (d *drive) beforeChange(c durable.FileChange) error {
	if !slices.Contains(names, filepath.Base(c.Path)) {
		return nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	switch c.Kind {
	case durable.Write:
		d.unsynced += len(c.Data)
		d.peak, d.log = max(d.peak, d.unsynced), append(d.log, "write")
	case durable.Sync:
		d.syncing.Add(1)
		defer d.syncing.Add(-1)
		amount, gate, perMiB := d.unsynced, d.gate, d.perMiB
		d.mu.Unlock()
		if gate != nil {
			<-gate
		}
		<-time.After(perMiB * time.Duration(amount) >> 20)
		d.mu.Lock()
		d.unsynced, d.log = d.unsynced-amount, append(d.log, "sync")
		failure := d.failure
		d.failure = nil // the kernel reports an error once
		return failure
	}
	return nil
}

func (d *drive) set(change func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	change()
}

// block makes syncs wait until the returned function is called.
func (d *drive) block() (release func()) {
	gate := make(chan struct{})
	d.set(func() { d.gate, d.log = gate, nil })
	return func() { close(gate) }
}

// newDriveRig returns a rig that is in sync, with its replica on a drive. Only guest flushes and the limit
// of unsynced writes cause syncs.
func newDriveRig(t *testing.T, size int, change func(*Options)) (*replicationFixture, *drive) {
	g, d := newRig(t, size, change), new(drive)
	for _, name := range names {
		must(t, g.replicas[name].Close())
		replica, err := undo.OpenWithFileSystem(durable.FileSystem{BeforeChange: d.beforeChange}, filepath.Join(g.dir, name), int64(size))
		must(t, err)
		t.Cleanup(func() { replica.Close() })
		g.replicas[name] = replica
	}
	g.receiver = NewReceiver(ReceiverOptions{Guest: "g", Epoch: 3, Disks: g.replicas, StateFile: g.identity, FlushInterval: time.Hour}, discardLogger())
	for i := range names {
		requestLog{g.owner, i}.export().OnConnect()
	}
	g.attach()
	expectPhase(g, InSync)
	return g, d
}

// background runs a guest's request, and returns a function that reports whether it has completed.
func background(t *testing.T, request func() error) (isDone func() bool) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := request(); err != nil {
			t.Error(err)
		}
	}()
	return func() bool {
		synctest.Wait()
		select {
		case <-done:
			return true
		default:
			return false
		}
	}
}

func TestFlushWaitsForThePeersDrive(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, d := newDriveRig(t, 1<<20, nil)
		release := d.block()
		must(t, g.write(0, []byte("commit"), 0)) // a write alone does not wait for the drive
		flushed := background(t, requestLog{g.owner, 0}.Flush)
		<-time.After(3 * time.Second) // longer than AckTimeout
		if flushed() {
			t.Error("the flush completed before the peer's drive had the write")
		}
		release()
		if !flushed() {
			t.Fatal("the flush does not complete")
		}
		must(t, requestLog{g.owner, 0}.Flush())
		if degraded, _ := g.counts(); degraded != 0 || !slices.Equal(d.log, []string{"write", "sync"}) {
			t.Errorf("the replica was outdated %d times, and its drive saw %v", degraded, d.log)
		}
		g.stop()
	})
}

func TestDeferredFlushKeepsTheOrder(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, d := newDriveRig(t, 1<<20, func(o *Options) { o.MayDeferFlush = func() bool { return true } })
		release := d.block()
		must(t, g.write(0, []byte("log"), 0))
		must(t, requestLog{g.owner, 0}.Flush())
		written := background(t, func() error { return g.write(1, []byte("page"), 0) })
		if written() {
			t.Error("a write overtook the flush")
		}
		release()
		if !written() || !slices.Equal(d.log, []string{"write", "sync", "write"}) {
			t.Errorf("the drive saw %v", d.log)
		}
		g.stop()
	})
}

// TestWritesWaitForTheDriveIfFlushesAreUnknown covers a QEMU without a request log.
func TestWritesWaitForTheDriveIfFlushesAreUnknown(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, d := newDriveRig(t, 1<<20, nil)
		requestLog{g.owner, 0}.export().OnDisconnect()
		expectPhase(g, InSync)
		release := d.block()
		written := background(t, func() error { return g.write(0, []byte("commit"), 0) })
		if written() {
			t.Error("the write completed before the peer's drive had it")
		}
		release()
		if !written() {
			t.Error("the write does not complete")
		}
		g.stop()
	})
}

func TestFlushWithoutThePeerNeedsAnOutdatedReplica(t *testing.T) {
	for name, fail := range map[string]func(*replicationFixture, *drive){
		"lost link":   func(g *replicationFixture, _ *drive) { g.last.cut() },
		"failed sync": func(_ *replicationFixture, d *drive) { d.set(func() { d.failure = syscall.EIO }) },
		"sync failed for another caller": func(g *replicationFixture, d *drive) {
			d.set(func() { d.failure = syscall.EIO })
			if err := g.receiver.Sync(); !errors.Is(err, syscall.EIO) {
				g.t.Errorf("the sync returned %v", err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				g, d := newDriveRig(t, 1<<20, nil)
				outdated := make(chan struct{})
				g.degrade = func(context.Context) error { <-outdated; return nil }
				must(t, g.write(0, []byte("commit"), 0))
				fail(g, d)
				flushed := background(t, requestLog{g.owner, 0}.Flush)
				<-time.After(2 * time.Second)
				if flushed() {
					t.Error("the flush completed, although the replica lacks the write and may be promoted")
				}
				if close(outdated); !flushed() {
					t.Error("the flush does not complete")
				}
				g.stop()
			})
		})
	}
}

// TestSlowDriveThrottlesTheGuest writes a burst that takes the peer's drive longer than MaxWriteStall.
func TestSlowDriveThrottlesTheGuest(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, d := newDriveRig(t, 16<<20, nil)
		d.set(func() { d.perMiB, d.peak = 1500*time.Millisecond, 0 })
		g.receiver.syncs.limit = minUnsyncedLimit // the first copy has raised it
		var guest sync.WaitGroup
		for i := range int64(48) {
			guest.Go(func() { must(t, g.write(0, bytes.Repeat([]byte{9}, 256<<10), i<<18)) })
		}
		guest.Wait()
		must(t, requestLog{g.owner, 0}.Flush())
		if degraded, _ := g.counts(); degraded != 0 || d.unsynced != 0 || d.peak > minUnsyncedLimit+256<<10 {
			t.Errorf("the replica was outdated %d times; %d bytes were unsynced at the peak, and %d after the flush", degraded, d.peak, d.unsynced)
		}
		g.stop()
	})
}

func TestUnsyncedLimitFollowsTheDrive(t *testing.T) {
	s := newSyncState(nil)
	for range 20 {
		s.finish(syncBatch{position: s.synced + s.limit/2}, 10*time.Millisecond)
	}
	if s.limit != maxUnsyncedLimit {
		t.Errorf("a fast drive has a limit of %d bytes", s.limit)
	}
	s.finish(syncBatch{position: s.synced + 64<<20}, 4*time.Second)
	if s.limit != 16<<20 {
		t.Errorf("a drive that stores 16 MiB/s has a limit of %d bytes", s.limit)
	}
}

func TestUnsyncedShortWritesFollowTheDrive(t *testing.T) {
	s := newSyncState(nil)
	for _, step := range []struct {
		name     string
		length   int
		stride   int64
		perWrite time.Duration
		want     int64 // short writes within the limit
	}{
		{"long writes prove nothing of seeks", 256 << 10, 1 << 20, 100 * time.Microsecond, 2048},
		{"nor does a log", 4096, 4096, 10 * time.Microsecond, 2048},
		{"an SSD", 4096, 1 << 20, 10 * time.Microsecond, 32768},
		{"it has become slow", 4096, 1 << 20, 4 * time.Millisecond, 250},
	} {
		write := change{data: make([]byte, step.length)}
		for range 20 {
			var took time.Duration
			for s.written-s.synced < s.limit/2 {
				s.record(write)
				write.off += step.stride
				took += step.perWrite
			}
			s.finish(s.begin(), took)
		}

		got := s.limit / s.minWriteCost
		if got < step.want/2 || got > step.want {
			t.Errorf("%s: %d short writes may be unsynced, want about %d", step.name, got, step.want)
		}
	}
}

func TestReplicaIsConsistentAfterAPowerCut(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, _ := newDriveRig(t, 1<<20, nil)
		must(t, g.write(0, []byte("not flushed"), 0))
		before := g.identity.ContentID()
		g.openIdentity("the next boot")
		if c := g.identity.Consistency(); !c.Consistent || c.Unflushed || !c.Crashed {
			t.Errorf("after the power cut: %+v", c)
		}
		if _, err := g.identity.MarkDirty(); err != nil || bytes.Equal(g.identity.ContentID(), before) {
			t.Errorf("the replica may lack unflushed writes, but keeps its identity (%v)", err)
		}
		g.stop()
	})
}

// TestReplicaOfTheReleaseIsInconsistentAfterAPowerCut opens a state file as release 0.3.0 leaves it while a stream writes.
func TestReplicaOfTheReleaseIsInconsistentAfterAPowerCut(t *testing.T) {
	path := filepath.Join(t.TempDir(), "identity")
	must(t, os.WriteFile(path, []byte(`{"id":"AQID","boot":"1","rests":false,"images":null,"whole":true,"until":1700000000000000000}`), 0o600))
	identity, err := OpenReplicaStateFile(durable.FileSystem{}, path, "2", nil)
	must(t, err)
	if c := identity.Consistency(); c.Consistent || !c.Unflushed {
		t.Errorf("after the power cut: %+v", c)
	}
}

func logEntry(first, count, flags uint64) []byte {
	entry := make([]byte, logSectorSize)
	for i, field := range []uint64{first, count, flags} {
		binary.LittleEndian.PutUint64(entry[8*i:], field)
	}
	return entry
}

func TestDiscardedChunksAreComparedOnceTheyHaveChanged(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var g *replicationFixture
		g, _ = newDriveRig(t, 1<<20, func(o *Options) {
			o.Discard = func(disk int, off, length int64, before func(off, length int64) error) error {
				if off != chunkSize || length != 2*chunkSize {
					t.Errorf("%d bytes at %d are discarded, want the two whole chunks", length, off)
				}
				must(t, before(off, length))
				<-time.After(time.Second)
				g.live[disk].set(make([]byte, length), off)
				return nil
			}
		})
		if _, err := (requestLog{g.owner, 1}).WriteAt(logEntry(1, 3*chunkSize/logSectorSize, logDiscardFlag), 512); err != nil {
			t.Error(err)
		}
		expectPhase(g, InSync)
		must(t, g.checkEqual())
		g.stop()
	})
}

// newDiscardRig returns a rig whose guest's discards zero its disks.
func newDiscardRig(t *testing.T, change func(*Options)) (g *replicationFixture, d *drive, discard func(off, length int64)) {
	g, d = newDriveRig(t, 8<<20, func(o *Options) {
		o.Discard = func(disk int, off, length int64, before func(off, length int64) error) error {
			err := before(off, length)
			g.live[disk].set(make([]byte, length), off)
			return err
		}
		if change != nil {
			change(o)
		}
	})
	return g, d, func(off, length int64) { g.owner.discard(0, off, length) }
}

func TestNothingFollowsTheMarkerOfASwitchover(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var rate atomic.Int64
		g, _, discard := newDiscardRig(t, func(o *Options) { o.RateLimit = rate.Load })
		rate.Store(1 << 20)
		discard(0, 4<<20)
		resume, err := g.owner.SuspendResync(t.Context())
		must(t, errors.Join(err, g.owner.QueueRollbackMarker(t.Context(), 1)))
		<-time.After(time.Minute)
		if !g.replicas[names[0]].IsAtRollbackMarker(1) || g.owner.State().Dirty == 0 {
			t.Errorf("the replica was written after the marker; the state is %+v", g.owner.State())
		}
		resume()
		<-time.After(time.Minute)
		must(t, g.checkEqual())
		g.stop()
	})
}

func TestSwitchoverAwaitsDiscards(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, _, discard := newDiscardRig(t, nil)
		resume := g.owner.holdResync()
		discard(0, 4<<20)
		if g.owner.AwaitDiscards(t.Context(), time.Second); g.owner.State().Dirty == 0 {
			t.Error("the discard did not wait for its resync")
		}
		time.AfterFunc(time.Second, resume)
		g.owner.AwaitDiscards(t.Context(), time.Minute)
		must(t, g.checkEqual())
		g.stop()
	})
}

func TestResyncEndsUnderSteadyDiscards(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, _, discard := newDiscardRig(t, nil)
		g.live[0].slow = func() { <-time.After(50 * time.Millisecond) }
		must(t, g.owner.RequestFullResync())
		for i := 0; g.owner.State().Phase != InSync; i++ {
			if i == 1000 {
				t.Error("the resync does not end")
				break
			}
			discard(0, chunkSize)
			<-time.After(10 * time.Millisecond)
		}
		g.stop()
	})
}

// TestSlowPeerDoesNotFreezeAGuestWithCheckpoints has a drive that makes progress, but too little for a pause.
func TestSlowPeerDoesNotFreezeAGuestWithCheckpoints(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, d := newDriveRig(t, 16<<20, func(o *Options) { o.HasCheckpoints = func() bool { return true } })
		d.set(func() { d.perMiB = 1500 * time.Millisecond })
		g.receiver.syncs.limit = minUnsyncedLimit
		var guest sync.WaitGroup
		began := time.Now()
		for i := range int64(48) {
			guest.Go(func() { must(t, g.write(0, bytes.Repeat([]byte{9}, 256<<10), i<<18)) })
		}
		if guest.Wait(); time.Since(began) > 6*time.Second {
			t.Errorf("the writes took %v", time.Since(began))
		}
		g.stop()
	})
}

func TestFailedSyncIsRemembered(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, d := newDriveRig(t, 1<<20, nil)
		must(t, g.write(0, []byte("commit"), 0))
		d.set(func() { d.failure = syscall.EIO })
		if first, second := g.receiver.Sync(), g.receiver.Sync(); !errors.Is(first, syscall.EIO) || second != nil {
			t.Errorf("the syncs returned %v and %v", first, second)
		}
		g.last.cut()
		if g.openIdentity("boot"); !g.identity.Consistency().Unflushed {
			t.Errorf("the next agent finds %+v", g.identity.Consistency())
		}
		g.attach()
		if expectPhase(g, InSync); g.identity.Consistency().Unflushed {
			t.Errorf("after a resync: %+v", g.identity.Consistency())
		}
		g.stop()
	})
}

func FuzzParseDiscard(f *testing.F) {
	f.Add(logEntry(8, 16, logDiscardFlag), int64(512))
	f.Add(logEntry(8, 16, 0), int64(512))
	f.Add(logEntry(1<<63, 1<<63, logDiscardFlag), int64(1024))
	f.Add(append(logEntry(8, 16, logDiscardFlag)[:511], 1), int64(512))
	f.Fuzz(func(t *testing.T, entry []byte, at int64) {
		const size = 1 << 30
		off, length, ok := parseDiscard(entry, at, size)
		if ok && (off < 0 || length < 0 || off+length > size || entry[16] != logDiscardFlag || entry[511] != 0) {
			t.Errorf("accepted %d bytes at %d with the flags %#x", length, off, entry[16])
		}
	})
}

func TestDisksAreSyncedAtOnce(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, d := newDriveRig(t, 1<<20, nil)
		for disk := range names {
			must(t, g.write(disk, []byte("commit"), 0))
		}
		release := d.block()

		flushed := background(t, requestLog{g.owner, 0}.Flush)
		if flushed() || d.syncing.Load() != int32(len(names)) {
			t.Errorf("%d of %d disks are being synced", d.syncing.Load(), len(names))
		}
		release()
		if !flushed() {
			t.Error("the flush does not complete")
		}
		g.stop()
	})
}
