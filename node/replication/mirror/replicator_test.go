package mirror

import (
	"bytes"
	"context"
	"errors"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/replication/undo"
	"vmctl/store/bubbletest"
	"vmctl/store/durable"
	"vmctl/vm/nbd"
)

// expectPhase waits until all goroutines are blocked, then checks the phase and returns the state.
func expectPhase(g *replicationFixture, phase ReplicaSyncPhase) State {
	g.t.Helper()
	synctest.Wait()
	s := g.owner.State()
	if s.Phase != phase {
		g.t.Fatalf("state %+v, want %s", s, phase)
	}
	return s
}

func TestInitialSyncThenForwarding(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var states []State
		g := newRig(t, 3<<20+700, func(o *Options) { o.OnChange = func(s State) { states = append(states, s) } })
		if err := g.owner.QueueRollbackMarker(t.Context(), 1); !errors.Is(err, ErrNotInSync) {
			t.Errorf("mark without a link: %v", err)
		}
		c := g.attach()
		s := expectPhase(g, InSync)
		if s.Compared != s.Total || s.Outdated || s.Sent == 0 || s.Sent > s.Total*3/4+4*chunkSize {
			t.Errorf("after the first copy: %+v", s)
		}
		must(t, g.checkEqual())
		if degraded, synced := g.counts(); degraded != 0 || synced != 1 {
			t.Errorf("Degrade called %d times, InSync %d", degraded, synced)
		}
		must(t, g.write(0, bytes.Repeat([]byte("w"), 2<<20+5), 77)) // more than one frame
		g.live[1].set(make([]byte, 999), 5)
		must(t, (&device{r: g.owner, index: 1}).Discard(5, 999, true))
		must(t, g.checkEqual())
		c.cut()
		expectPhase(g, Detached)
		g.stop()
		if last := states[len(states)-1]; last.Phase != Detached {
			t.Errorf("last reported state: %+v, want Detached", last)
		}
	})
}

func TestSilentPeerStallsTheGuestNoLongerThanDegradeTakes(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, nil)
		began := time.Now()
		g.degrade = func(context.Context) error {
			if time.Since(began) < 3*time.Second {
				return errors.New("witness is away")
			}
			return nil
		}
		silent := func() time.Duration { // makes the in-sync peer stop replying, and returns how long a write takes
			c := g.attach()
			expectPhase(g, InSync)
			c.peer.silent.Store(true)
			began = time.Now()
			must(t, g.write(0, []byte("hello"), 100))
			took := time.Since(began)
			if err := <-c.attachErr; !errors.Is(err, ErrPeerTimeout) {
				t.Errorf("the link failed with %v, want ErrPeerTimeout", err)
			}
			<-c.serveErr
			return took
		}
		if took := silent(); took < 3*time.Second || took > 4100*time.Millisecond {
			t.Errorf("the write was acknowledged after %v; Degrade succeeds from 3 s on", took)
		}
		if s := expectPhase(g, Detached); !s.Outdated {
			t.Errorf("state %+v", s)
		}
		began = time.Now()
		must(t, g.write(0, []byte("again"), 100))
		if took := time.Since(began); took != 0 {
			t.Errorf("a degraded write took %v", took)
		}
		g.degrade = nil
		if took := silent(); took < time.Second || took > 1300*time.Millisecond {
			t.Errorf("the write stalled for %v with a deadline of 1 s", took)
		}
		g.resyncAndStop(t)
	})
}

func TestWriteWaitsForANewLinkRatherThanDegrade(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, nil)
		g.attach().cut()
		done := make(chan error, 1)
		go func() { done <- g.write(1, []byte("hello"), 4000) }()
		time.Sleep(500 * time.Millisecond)
		expectPhase(g, Detached)
		g.attach()
		must(t, <-done)
		expectPhase(g, InSync)
		must(t, g.checkEqual())
		if degraded, _ := g.counts(); degraded != 0 {
			t.Errorf("Degrade called %d times", degraded)
		}
		g.stop()
	})
}

func TestIdleGuestNeedsNoDegrade(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, nil)
		c := g.attach()
		expectPhase(g, InSync)
		c.cut()
		time.Sleep(time.Hour)
		if degraded, _ := g.counts(); degraded != 0 || g.owner.State().Outdated {
			t.Errorf("Degrade called %d times though the replica has every write", degraded)
		}
		g.stop()
	})
}

// The replica may become eligible for failover while Options.MarkReplicaInSync is still running. If the link
// is lost at that point, the replica must be marked outdated again, and only after InSync has
// returned.
func TestLinkLostDuringInSync(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, func(o *Options) { o.Outdated = true })
		var order []string
		g.inSync = func(ctx context.Context) error {
			<-ctx.Done()
			time.Sleep(2 * time.Second) // a slow witness
			order = append(order, "insync")
			return ctx.Err()
		}
		g.degrade = func(context.Context) error {
			order = append(order, "degrade")
			return nil
		}
		began := time.Now()
		must(t, g.write(0, []byte("a"), 0)) // initially outdated, so the write does not wait
		if took := time.Since(began); took != 0 {
			t.Errorf("a write to a guest without replica took %v", took)
		}
		c := g.attach()
		if s := expectPhase(g, Resync); s.Outdated {
			t.Errorf("outdated while InSync runs: %+v", s)
		}
		c.cut()
		must(t, g.write(0, []byte("b"), 0))
		if len(order) != 2 || order[0] != "insync" || order[1] != "degrade" {
			t.Errorf("order of calls: %v", order)
		}
		g.stop()
	})
}

func TestMarkersAreConsistentAcrossDisks(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, nil)
		c := g.attach()
		expectPhase(g, InSync)
		var copies [][]byte
		for mark := range uint64(3) {
			must(t, g.write(0, bytes.Repeat([]byte{byte(mark) + 1}, 5000), int64(mark)*100))
			must(t, g.write(1, bytes.Repeat([]byte{byte(mark) + 9}, 5000), int64(mark)*200))
			must(t, g.owner.QueueRollbackMarker(t.Context(), mark))
			must(t, g.receiver.WaitForMarker(t.Context(), mark))
			copies = append(copies, bytes.Clone(g.live[0].bytes), bytes.Clone(g.live[1].bytes))
		}
		must(t, g.write(0, bytes.Repeat([]byte{99}, 9000), 0))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := g.receiver.WaitForMarker(ctx, 3); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("waiting for a marker that never arrives: %v", err)
		}
		must(t, g.receiver.Sync())
		g.receiver.Stop()
		if err := g.receiver.WaitForMarker(t.Context(), 3); !errors.Is(err, errStopped) {
			t.Errorf("wait after Stop: %v", err)
		}
		<-c.attachErr
		for mark := 2; mark >= 0; mark-- {
			for i, name := range names {
				must(t, g.replicas[name].Rollback(uint64(mark)))
				got := make([]byte, len(copies[0]))
				_, err := g.replicas[name].ReadAt(got, 0)
				must(t, err)
				if !bytes.Equal(got, copies[2*mark+i]) {
					t.Errorf("%s at marker %d differs from the reference copy", name, mark)
				}
			}
		}
		g.stop()
	})
}

func TestTrimIsComparedAfterwards(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 4<<20, nil)
		g.attach()
		expectPhase(g, InSync)
		hold := make(chan struct{})
		g.live[0].slow = func() { <-hold }
		g.live[0].set(make([]byte, 10000), 1<<20) // the result of the TRIM in QEMU's drivers
		must(t, (&device{r: g.owner, index: 0}).Discard(1<<20-500, 12000, false))
		if s := expectPhase(g, InSync); s.Dirty == 0 {
			t.Error("the trimmed range is not marked for comparison")
		}
		must(t, g.owner.QueueRollbackMarker(t.Context(), 1)) // its content is undefined, so checkpoints continue
		close(hold)
		expectPhase(g, InSync)
		must(t, g.checkEqual())
		if _, synced := g.counts(); synced != 1 {
			t.Errorf("InSync called %d times", synced)
		}
		g.stop()
	})
}

func TestRecheckFindsWhatWentPastTheMirror(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 4<<20, nil)
		g.attach()
		expectPhase(g, InSync)
		g.live[1].set([]byte("unmirrored"), 3<<20)
		if g.checkEqual() == nil {
			t.Fatal("the unmirrored write left the replica equal to the disk")
		}
		must(t, g.owner.RequestFullResync())
		s := expectPhase(g, InSync)
		must(t, g.checkEqual())
		if _, synced := g.counts(); synced != 2 || s.Sent != chunkSize {
			t.Errorf("InSync called %d times, %d bytes sent", synced, s.Sent)
		}
		g.stop()
	})
}

func TestFailingSourceIsTriedAgain(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 4<<20, nil)
		g.live[0].missing = errors.New("export is not there yet")
		g.attach()
		expectPhase(g, Resync)
		time.Sleep(time.Second)
		expectPhase(g, Resync)
		g.live[0].mu.Lock()
		g.live[0].missing = nil
		g.live[0].mu.Unlock()
		time.Sleep(time.Second)
		expectPhase(g, InSync)
		must(t, g.checkEqual())
		g.stop()
	})
}

func TestUnreadableSourceEndsTheResync(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 4<<20, nil)
		g.live[0].fail = errors.New("bad sector")
		c := g.attach()
		time.Sleep(time.Second)
		if g.stop(); !errors.Is(<-c.attachErr, ErrUnreadable) {
			t.Error("the link has not ended with ErrUnreadable")
		}
	})
}

func TestNewerLinkReplacesTheOlder(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, nil)
		old := g.attachTo(unresponsivePeer)
		synctest.Wait()
		g.attach()
		if err := <-old.attachErr; !errors.Is(err, errReplaced) {
			t.Errorf("old link: %v", err)
		}
		expectPhase(g, InSync)
		must(t, g.checkEqual())
		g.stop()
		if _, peer := pipe(); g.owner.AttachStream(t.Context(), peer, ReplicaInfo{}) == nil {
			t.Error("AttachStream succeeded after shutdown")
		}
	})
}

// Shutdown must leave writes unanswered. QEMU would treat an error as final and continue without
// the mirror.
func TestShutdownLeavesWritesUnanswered(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, nil)
		g.degrade = func(context.Context) error { return errors.New("never") }
		done := make(chan error, 2)
		go func() { done <- g.write(0, []byte("x"), 0) }()
		time.Sleep(10 * time.Second)
		g.attachTo(unresponsivePeer)
		go func() { done <- g.write(0, []byte("x"), 9) }()
		synctest.Wait()
		g.stop()
		for range 2 {
			if err := <-done; !errors.Is(err, nbd.ErrCloseWithoutReply) || !errors.Is(err, errClosed) {
				t.Errorf("write during shutdown: %v", err)
			}
		}
	})
}

func TestWriteDoesNotWaitForAPeerThatIsGivenUp(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, nil)
		for _, isGivenUp := range []bool{true, false} { // a new link starts over
			link := g.attach()
			expectPhase(g, InSync)
			link.cut()
			began, done := time.Now(), make(chan error, 1)
			go func() { done <- g.write(1, []byte("hello"), 4000) }()
			if synctest.Wait(); isGivenUp {
				g.owner.GiveUpPeer()
			}
			must(t, <-done)
			if waited := time.Since(began); (waited == 0) != isGivenUp || !g.owner.State().Outdated {
				t.Errorf("given up: %t; the write waited %v, and the state is %+v", isGivenUp, waited, g.owner.State())
			}
		}
		g.resyncAndStop(t)
	})
}

// After a link is cut, the replica's content is dated to when the owner fell silent, not to when
// the broken link was detected.
func TestCurrentUntil(t *testing.T) {
	for name, c := range map[string]struct {
		silent time.Duration // how long before the link ended the owner fell silent; 0 means never
		frame  time.Duration
		want   time.Duration
	}{
		"the owner ended":           {frame: 2 * time.Second},
		"it fell silent before":     {silent: 7 * time.Second, frame: 8 * time.Second, want: 7 * time.Second},
		"its last word was a frame": {silent: 7 * time.Second, frame: 6900 * time.Millisecond, want: 6900 * time.Millisecond},
		"and was heard since":       {silent: 7 * time.Second, frame: time.Second},
		"nothing was ever received": {silent: 7 * time.Second, frame: 1e6 * time.Second, want: 7 * time.Second},
	} {
		ended := time.Now()
		identity, err := OpenReplicaStateFile(durable.FileSystem{}, filepath.Join(t.TempDir(), "identity"), "boot", nil)
		must(t, err)
		must(t, identity.SetConsistent(ended.Add(-time.Hour)))
		r := NewReceiver(ReceiverOptions{Guest: "g", StateFile: identity, OwnerSilentSince: func() time.Time {
			if c.silent == 0 {
				return time.Time{}
			}
			return ended.Add(-c.silent)
		}}, discardLogger())
		r.lastFrame.Store(ended.Add(-c.frame).UnixNano())
		token, err := identity.MarkDirty()
		must(t, err)
		must(t, r.markClean(token))
		if got := ended.Sub(r.Consistency().Time); (got - c.want).Abs() > time.Second {
			t.Errorf("%s: consistent as of %v before the link closed, want %v", name, got, c.want)
		}
	}
}

// The replica is consistent after a reboot. It also keeps its identity if the hosts lost power one after
// the other, because it had ended the stream by then.
func TestSilentOwnerIsLeft(t *testing.T) {
	for name, c := range map[string]struct {
		gone          time.Duration // from the owner's last message until this host loses power
		keepsIdentity bool
	}{
		"together":            {gone: 0},
		"one after the other": {gone: ownerSilenceTimeout + 2*time.Second, keepsIdentity: true},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			image, path := filepath.Join(dir, "d"), filepath.Join(dir, "identity")
			disk, err := undo.Open(image, replicaSize)
			must(t, err)
			identity, err := OpenReplicaStateFile(durable.FileSystem{}, path, "1", []string{image})
			must(t, err)
			must(t, identity.SetConsistent(time.Now()))
			bubbletest.Test(t, func(t *testing.T) {
				last := time.Now()
				r := NewReceiver(ReceiverOptions{Guest: "g", Epoch: 3, Disks: map[string]*undo.Disk{"d": disk}, StateFile: identity,
					OwnerLastSeen: func() time.Time { return last }}, discardLogger())
				owner, peer := pipe()
				defer owner.Close()
				served := make(chan error, 1)
				go func() { served <- r.Serve(t.Context(), peer) }()
				go func() {
					for {
						if _, _, err := owner.Receive(); err != nil {
							return
						}
					}
				}()
				greeting := hello()
				must(t, owner.Send(KindHello, greeting))
				must(t, owner.Send(KindWrite, &Write{ID: 1, Data: []byte("written")}))
				time.Sleep(c.gone)
				synctest.Wait()
				after, err := OpenReplicaStateFile(durable.FileSystem{}, path, "2", []string{image})
				must(t, err)
				got := after.Consistency()
				if kept := bytes.Equal(after.rec.ID, identity.ContentID()); !got.Consistent || got.Unflushed || got.Time.IsZero() || kept != c.keepsIdentity {
					t.Errorf("consistency after the next boot is %+v; the identity is kept: %v", got, kept)
				}
				owner.Close()
				<-served
			})
			must(t, disk.Close())
		})
	}
}
