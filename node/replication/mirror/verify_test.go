package mirror

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

const verifySize = 3<<20 + 5000

// newVerifyRig returns an owner with an in-sync replica and a forwardDelay of 50 ms.
func newVerifyRig(t *testing.T) (*replicationFixture, *connection) {
	t.Helper()
	// Long timeouts keep the link up on a busy machine.
	g := newRig(t, verifySize, func(o *Options) { o.AckTimeout, o.MaxWriteStall = 20*time.Second, time.Minute })
	g.fillHoles()
	g.owner.forwardDelay = 50 * time.Millisecond
	return g, g.attachAndSync(t)
}

// attachAndSync attaches a link and waits until the resync is complete.
func (g *replicationFixture) attachAndSync(t *testing.T) *connection {
	t.Helper()
	c := g.attach()
	eventually(t, "in sync", func() bool { return g.owner.State().Phase == InSync })
	return c
}

// corrupt flips a bit directly in the replica, bypassing replication.
func (g *replicationFixture) corrupt(disk string, at int64) {
	g.t.Helper()
	p := make([]byte, 1)
	_, err := g.replicas[disk].ReadAt(p, at)
	must(g.t, err)
	p[0] ^= 1
	_, err = g.replicas[disk].WriteAt(p, at)
	must(g.t, err)
}

func ignoreProgress(VerifyResult) {}

// An equal replica passes verification and stays in sync throughout.
func TestVerifyEqual(t *testing.T) {
	g, _ := newVerifyRig(t)
	var progress []int64
	sequence := uint64(0)
	v, err := g.owner.Verify(t.Context(), func(v VerifyResult) {
		progress = append(progress, v.Compared)
		sequence++
		must(t, g.owner.QueueRollbackMarker(t.Context(), sequence))
	})
	must(t, err)
	if len(v.Differs) != 0 || v.UnverifiedBusyBytes != 0 || v.Compared != 2*verifySize || v.Total != v.Compared {
		t.Errorf("verified: %+v", v)
	}
	if len(progress) != 8 || !slices.IsSorted(progress) {
		t.Errorf("progress %v", progress)
	}
	if degraded, _ := g.counts(); degraded != 0 {
		t.Errorf("outdated %d times", degraded)
	}
	g.stop()
}

// A replica that differs is first outdated, then repaired, and only then in sync again.
func TestVerifyDiffers(t *testing.T) {
	g, c := newVerifyRig(t)
	const at = 2*chunkSize + 77
	g.corrupt("d1", at)
	var repairedEarly, marked atomic.Bool
	g.mu.Lock()
	g.degrade = func(ctx context.Context) error {
		must(t, (&device{r: g.owner, index: 1}).Discard(at, 1, false)) // wakes the resync workers
		time.Sleep(20 * time.Millisecond)
		if s := g.owner.State(); s.Dirty != 2*verifySize {
			t.Errorf("the dirty map covers %d bytes, want both differing ranges", s.Dirty)
		}
		repairedEarly.Store(g.checkEqual() == nil)
		marked.Store(g.owner.QueueRollbackMarker(ctx, 1) == nil)
		return nil
	}
	g.mu.Unlock()
	v, err := g.owner.Verify(t.Context(), ignoreProgress)
	must(t, err)
	if want := []DiskRange{{"d1", 2 * chunkSize, chunkSize}}; !slices.Equal(v.Differs, want) || v.DifferingBytes() != chunkSize {
		t.Errorf("differs: %v, want %v", v.Differs, want)
	}
	if err := <-c.attachErr; !errors.Is(err, errDiffers) {
		t.Errorf("the link failed with %v, want errDiffers", err)
	}
	if content := g.receiver.Consistency(); content.Consistent || content.HasPreResyncContent {
		t.Errorf("the differing replica is still consistent or has held content: %+v", content)
	}
	degraded, synced := g.counts()
	if degraded != 1 || synced != 1 || repairedEarly.Load() || marked.Load() {
		t.Errorf("outdated %d times, in sync %d; repaired before %t, marked %t", degraded, synced, repairedEarly.Load(), marked.Load())
	}
	if s := g.owner.State(); s.Phase != Detached || !s.Outdated {
		t.Errorf("state %+v", s)
	}
	g.attachAndSync(t)
	must(t, g.checkEqual())
	if content := g.receiver.Consistency(); !content.Consistent {
		t.Error("the replica is not consistent after the repair")
	}
	if got := g.owner.ResyncedRanges(); !slices.Equal(got, v.Differs) {
		t.Errorf("the repair sent %v", got)
	}
	v, err = g.owner.Verify(t.Context(), ignoreProgress)
	if err != nil || len(v.Differs) != 0 {
		t.Errorf("after the repair: %+v %v", v, err)
	}
	g.stop()
}

// While a differing replica cannot be outdated, no marker is set and no repair starts.
func TestVerifyDiffersAndCannotBeOutdated(t *testing.T) {
	g, c := newVerifyRig(t)
	g.corrupt("d0", 0)
	refused := make(chan struct{}, 100)
	var allow atomic.Bool
	g.mu.Lock()
	g.degrade = func(context.Context) error {
		if allow.Load() {
			return nil
		}
		refused <- struct{}{}
		return errors.New("nobody answers")
	}
	g.mu.Unlock()
	ended := make(chan error, 1)
	go func() {
		_, err := g.owner.Verify(t.Context(), ignoreProgress)
		ended <- err
	}()
	<-refused
	<-refused
	if err := g.owner.QueueRollbackMarker(t.Context(), 1); !errors.Is(err, ErrNotInSync) {
		t.Errorf("marker on a differing replica: got %v, want ErrNotInSync", err)
	}
	if g.checkEqual() == nil {
		t.Error("the replica was repaired without being outdated first")
	}
	allow.Store(true)
	must(t, <-ended)
	<-c.attachErr
	g.stop()
}

// In-flight writes are not reported as differences, even if they reach the disk long before QEMU
// forwards them.
func TestVerifyWhileTheGuestWrites(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, _ := newVerifyRig(t)
		for _, l := range g.live {
			l.slow = func() { time.Sleep(time.Millisecond) }
		}
		stop, done := make(chan struct{}), make(chan struct{})
		go func() {
			defer close(done)
			random := rand.New(rand.NewPCG(1, 2))
			for i := byte(0); ; i++ {
				select {
				case <-stop:
					return
				default:
				}
				at := int64(random.IntN(verifySize))
				g.live[0].set([]byte{i}, at)
				time.Sleep(time.Duration(random.IntN(20)) * time.Millisecond) // QEMU forwards late
				if _, err := (&device{r: g.owner, index: 0}).WriteAt([]byte{i}, at); err != nil {
					t.Error(err)
				}
				g.runWriters(random, verifySize, 5)
			}
		}()
		for range 3 {
			v, err := g.owner.Verify(t.Context(), ignoreProgress)
			if err != nil || len(v.Differs) != 0 {
				t.Errorf("verified: %+v, %v", v, err)
			}
		}
		close(stop)
		<-done
		if degraded, _ := g.counts(); degraded != 0 {
			t.Errorf("outdated %d times", degraded)
		}
		g.stop()
	})
}

// A discarded range is left to the resync and is not reported as a difference.
func TestVerifyWhileTheGuestDiscards(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, _ := newVerifyRig(t)
		stop, done := make(chan struct{}), make(chan struct{})
		go func() {
			defer close(done)
			for i := byte(0); ; i++ {
				g.live[1].set([]byte{i}, 5000)
				time.Sleep(g.owner.forwardDelay / 2) // QEMU forwards late
				must(t, (&device{r: g.owner, index: 1}).Discard(5000, 1, false))
				select {
				case <-stop:
					return
				default:
				}
				eventually(t, "compared", func() bool { return g.owner.State().Phase == InSync })
			}
		}()
		// Retry, because Verify fails while a discarded range is being resynced.
		eventually(t, "verified", func() bool {
			v, err := g.owner.Verify(t.Context(), ignoreProgress)
			if len(v.Differs) > 0 {
				t.Errorf("differs: %v", v.Differs)
			}
			return err == nil
		})
		close(stop)
		<-done
		g.stop()
	})
}

// A chunk that the guest writes constantly is reported as impossible to verify, not as different.
func TestVerifyHotChunk(t *testing.T) { bubbletest.Test(t, testVerifyHotChunk) }

func testVerifyHotChunk(t *testing.T) {
	g, _ := newVerifyRig(t)
	stop, done := make(chan struct{}), make(chan struct{})
	g.live[0].set([]byte{1}, 9)
	go func() {
		defer close(done)
		for i := byte(2); ; i += 2 { // the disk has odd values; the lagging mirror has even ones
			g.live[0].set([]byte{i + 1}, 9)
			if _, err := (&device{r: g.owner, index: 0}).WriteAt([]byte{i}, 9); err != nil {
				t.Error(err)
			}
			select {
			case <-stop:
				return
			case <-time.After(g.owner.forwardDelay / 2):
			}
		}
	}()
	v, err := g.owner.Verify(t.Context(), ignoreProgress)
	close(stop)
	<-done
	if err != nil || len(v.Differs) != 0 || v.UnverifiedBusyBytes != chunkSize {
		t.Errorf("verified: %+v, %v", v, err)
	}
	g.stop()
}

func TestVerifyRefused(t *testing.T) {
	g := newRig(t, verifySize, nil)
	if _, err := g.owner.Verify(t.Context(), ignoreProgress); !errors.Is(err, ErrNotInSync) {
		t.Errorf("without a link: %v", err)
	}
	c := g.attachAndSync(t)
	_, err := g.owner.Verify(t.Context(), func(VerifyResult) {
		if _, err := g.owner.Verify(t.Context(), ignoreProgress); !errors.Is(err, ErrVerifyRunning) {
			t.Errorf("concurrent Verify: got %v, want ErrVerifyRunning", err)
		}
	})
	must(t, err)
	cut := false
	_, err = g.owner.Verify(t.Context(), func(VerifyResult) {
		if !cut {
			cut = true
			c.cut()
		}
	})
	if !errors.Is(err, ErrNotInSync) {
		t.Errorf("after the link was cut: %v", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	g.attachAndSync(t)
	_, err = g.owner.Verify(ctx, func(VerifyResult) { cancel() })
	if !errors.Is(err, context.Canceled) {
		t.Errorf("after cancellation: got %v, want context.Canceled", err)
	}
	g.stop()
}

func TestRemaining(t *testing.T) {
	began := time.Unix(1000, 0)
	for _, test := range []struct {
		state State
		want  time.Duration
	}{
		{State{Phase: Resync, Compared: 25, Total: 100, ResyncStartedAt: began}, 30 * time.Second},
		{State{Phase: Resync, Compared: 0, Total: 100, ResyncStartedAt: began}, 0},
		{State{Phase: Resync, Compared: 100, Total: 100, ResyncStartedAt: began}, 0},
		{State{Phase: InSync, Compared: 25, Total: 100, ResyncStartedAt: began}, 0},
	} {
		if got := test.state.ResyncTimeLeft(began.Add(10 * time.Second)); got != test.want {
			t.Errorf("%+v: %v, want %v", test.state, got, test.want)
		}
	}
}
