package checkpoint

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/snapshot/durable/durabletest"
	"vmctl/snapshot/mirror"
	"vmctl/snapshot/replica"
	"vmctl/snapshot/shmtest"
	"vmctl/store/seedtest"
)

var momentsRandom = seedtest.New()

var (
	moments    = flag.Int("moments", 200, "power cuts of TestPowerCutAtAnyMoment")
	momentSeed = flag.Uint64("moments.seed", 0, "replay: the seed of one moment; 0: all that follow from VMCTL_TEST_SEED")
)

// TestPowerCutAtAnyMoment cuts the power of the owner, the peer or both at random times. Meanwhile
// the guest writes through its mirror, checkpoints are taken, links break, and agents and peers
// crash and restart. The following must always hold:
//   - With protection "restart", an in-sync replica that may be booted has every acknowledged
//     write.
//   - With protection "resume", a resumable checkpoint has memory and disks from the same pause,
//     and an in-sync replica has the newest acknowledged checkpoint.
//   - A peer that lost power never offers data that it may have lost.
//   - Disks that are reported consistent, or restored to their state before a resync, match the
//     guest's disks at some point in time.
func TestPowerCutAtAnyMoment(t *testing.T) {
	if *momentSeed != 0 {
		t.Log(newMoment(t, *momentSeed).live())
		return
	}
	count := uint64(*moments)
	if underRace {
		count = min(count, 40) // "make sim-long" runs the full count
	}
	first := seedtest.Seed() * 1000
	t.Logf("seeds from %d; one alone: -moments.seed=N", first)
	var mu sync.Mutex
	told := map[string]int{}
	var next atomic.Uint64
	var lanes sync.WaitGroup
	for range 4 {
		lanes.Go(func() {
			for n := next.Add(1) - 1; n < count && !t.Failed(); n = next.Add(1) - 1 {
				what := newMoment(t, first+n).live()
				mu.Lock()
				told[what]++
				mu.Unlock()
			}
		})
	}
	lanes.Wait()
	t.Logf("%3d times a content from before a resync was kept, and was brought back", heldMoments.Load())
	if count >= 100 && heldMoments.Load() == 0 {
		t.Error("no moment was in a resync of a replica that was whole before")
	}
	for _, what := range slices.Sorted(maps.Keys(told)) {
		t.Logf("%3d times: %s", told[what], what)
	}
}

// powerCutRun simulates two nodes and one guest up to a power cut.
type moment struct {
	t      testing.TB
	seed   uint64
	random *rand.Rand
	dir    string
	resume bool
	rate   int64 // resync rate limit; 0 for no limit
	guest  *synthetic

	mu      sync.Mutex // guards the peer, which crashes and restarts
	peer    *Replica
	disk    *durabletest.Platter
	root    string
	ram     string
	boots   int
	joined  int // the peer's boot in which an owner last connected
	streams []Stream

	counting sync.Mutex
	counts   bool
	short    atomic.Bool // the peer is low on memory

	protector *Protector
	end       context.CancelFunc
	over      chan struct{}
}

func newMoment(t testing.TB, seed uint64) *moment {
	m := &moment{t: t, seed: seed, random: rand.New(rand.NewPCG(seed, 3)), dir: shmtest.TempDir(t), boots: 1}
	m.resume, m.rate = m.random.IntN(2) > 0, []int64{0, 1 << 20, 500_000}[m.random.IntN(3)]
	m.root, m.ram = filepath.Join(m.dir, "peer"), filepath.Join(m.dir, "peer-ram")
	must(t, os.MkdirAll(m.root, 0o700))
	m.guest = newSynthetic(t, m.dir, replicaIn(m.root, m.ram).Disks)
	return m
}

func (m *moment) failf(format string, args ...any) {
	m.t.Errorf("seed %d: %s", m.seed, fmt.Sprintf(format, args...))
}

// run runs the simulation up to the power cut and returns a description of the cut.
func (m *moment) live() string {
	m.wake()
	m.start(false)
	m.guest.begin(m.seed)
	for range m.random.IntN(4) {
		m.sleep(60)
		m.disturb()
	}
	switch m.random.IntN(4) {
	case 0: // cut during a resync
		m.awaitSync()
		m.disturb()
		m.sleep(100)
	case 1: // cut just as the peer runs out of memory
		m.awaitSync()
		m.short.Store(true)
		m.sleep(16)
		return m.cutPower()
	case 2:
		m.awaitSync()
	}
	m.sleep(40)
	return m.cutPower()
}

func (m *moment) sleep(most int) {
	time.Sleep(time.Duration(m.random.IntN(most*1000)) * time.Microsecond)
}

// awaitSync waits a limited time for the replica to be in sync.
func (m *moment) awaitSync() {
	for range 400 {
		m.counting.Lock()
		counts := m.counts
		m.counting.Unlock()
		if counts {
			return
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// start starts a new agent on the owner.
func (m *moment) start(outdated bool) {
	config := ProtectorConfig{
		UUID: "g", Epoch: tellerEpoch, Counter: filepath.Join(m.dir, "counter"), PID: os.Getpid(), Machine: m.guest,
		Disks: m.guest.disks, Mirror: goodMirror{}, Target: m.guest.targetPath(), Export: m.guest.exportPath(),
		Outdated: outdated, Degrade: m.degrade, Synced: m.synced, Log: slog.New(slog.DiscardHandler),
		ackDeadline: 100 * time.Millisecond, Rate: func() int64 { return m.rate },
		Detached: func() bool { m.counting.Lock(); defer m.counting.Unlock(); return !m.counts },
		Room:     func() int64 { return tellerRAM },
	}
	if m.resume {
		config.RAM, config.RAMSize = m.guest.ramPath(), tellerRAM
	}
	var err error
	m.protector, err = NewProtector(config)
	must(m.t, err)
	ctx, end := context.WithCancel(context.Background())
	m.end, m.over = end, make(chan struct{})
	go func() {
		defer close(m.over)
		for ctx.Err() == nil { // reconnect as the real agent does
			_ = m.protector.Protect(ctx, m.dial((*Replica).ServeDisks), m.dial((*Replica).ServeCheckpoints), func() time.Duration { return 8 * time.Millisecond })
			_ = m.degrade(ctx)
			select {
			case <-time.After(5 * time.Millisecond):
			case <-ctx.Done():
			}
		}
	}()
}

// stop stops the owner's agent.
func (m *moment) stop() {
	m.end()
	<-m.over
	must(m.t, m.protector.Close())
}

func (m *moment) degrade(context.Context) error {
	time.Sleep(time.Duration(momentsRandom.IntN(4000)) * time.Microsecond) // simulates the round trip to the witness
	return m.count(false)
}
func (m *moment) synced(context.Context) error { return m.count(true) }
func (m *moment) count(counts bool) error {
	m.counting.Lock()
	defer m.counting.Unlock()
	m.counts = counts
	return nil
}

func (m *moment) dial(serve func(*Replica, context.Context, Stream) error) Dial {
	return func(context.Context) (Stream, mirror.Peer, error) {
		m.mu.Lock()
		defer m.mu.Unlock()
		if m.peer == nil {
			return nil, mirror.Peer{}, durabletest.ErrDead
		}
		peer := m.peer
		said, err := peer.Says()
		if err != nil {
			return nil, said, err
		}
		m.joined = m.boots
		stream := join(func(ctx context.Context, s Stream) error { return serve(peer, ctx, s) })
		m.streams = append(m.streams, stream)
		return stream, said, nil
	}
}

// startPeer opens the peer's replica.
func (m *moment) wake() {
	m.mu.Lock()
	defer m.mu.Unlock()
	config := replicaIn(m.root, m.ram)
	config.UUID, config.BootID, config.Room = "g", fmt.Sprintf("boot-%d", m.boots), m.room
	m.disk = durabletest.New(m.t, m.root, 0, false)
	m.disk.Slow = func() {
		if momentsRandom.IntN(8) == 0 {
			time.Sleep(time.Duration(momentsRandom.IntN(400)) * time.Microsecond)
		}
	}
	config.files = m.disk.Files()
	sameImages(m.t, config)
	var err error
	if m.peer, err = OpenReplica(context.Background(), config); err != nil {
		m.peer = nil
		m.failf("the peer's replica does not open: %v", err)
	}
}

// spareMemory returns the peer's spare memory, which is often too little for two images.
func (m *moment) room() int64 {
	if m.short.Load() {
		return -1
	}
	return []int64{tellerRAM / 2, 2 * tellerRAM}[momentsRandom.IntN(2)]
}

// crashPeer kills the peer's process immediately or, if power is true, cuts its power.
func (m *moment) die(power bool) {
	m.disk.Cut()
	m.mu.Lock()
	peer := m.peer
	m.peer = nil
	m.mu.Unlock()
	if peer != nil {
		_ = peer.Close()
	}
	if power {
		m.boots++
		next := filepath.Join(m.dir, fmt.Sprintf("peer-%d", m.boots))
		m.disk.Leave(m.t, m.random.Uint64N(20), next)
		m.root, m.ram = next, next+"-ram"
	}
}

// disturb injects a fault from which the nodes recover.
func (m *moment) disturb() {
	switch m.random.IntN(6) {
	case 4, 5:
		m.short.Store(true)
		m.sleep(100)
		m.short.Store(false)
	case 0:
		m.mu.Lock()
		for _, s := range m.streams {
			_ = s.Close()
		}
		m.streams = nil
		m.mu.Unlock()
	case 1:
		m.die(false)
		m.sleep(200)
		m.wake()
	case 2:
		m.die(true)
		m.sleep(200)
		m.wake()
	default:
		m.stop()
		_ = m.degrade(context.Background()) // an adopting agent first marks the replica outdated
		m.start(true)
	}
}

// cutPower performs the final power cut. It reads the acknowledged writes and the sync state before
// the cut, so concurrent writes can only be newer.
func (m *moment) cutPower() string {
	const ownerCut, peerKilled, bothCut = "owner's power cut", "peer killed, then owner's power cut", "both without power"
	what := []string{ownerCut, peerKilled, bothCut}[m.random.IntN(3)]
	if what != ownerCut { // the owner fails a moment later
		m.die(what == bothCut)
		m.sleep(3)
	}
	m.counting.Lock()
	counts, acked := m.counts, m.guest.writeHistory.acknowledged()
	sequence, disks := m.protector.Last().Sequence, m.protector.Disks()
	m.counting.Unlock()
	m.guest.kill()
	m.mu.Lock() // read before the peer restarts, because the agent may still connect to it
	rebooted := m.joined != m.boots
	m.mu.Unlock()
	if what != ownerCut {
		m.wake()
	}
	m.judge(what, counts, rebooted, sequence, acked)
	m.stop()
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.peer != nil {
		_ = m.peer.Close()
	}
	if counts {
		return what + ", the replica counts"
	}
	return fmt.Sprintf("%s, the replica does not count (disks %s, outdated %v)", what, disks.Phase, disks.Outdated)
}

// checkFailover promotes the replica and checks the result.
func (m *moment) judge(what string, counts, rebooted bool, sequence uint64, acked map[string][]int) {
	if m.peer == nil {
		return
	}
	ctx := context.Background()
	status, err := m.peer.Status(ctx)
	if err != nil {
		m.failf("%s: %v", what, err)
		return
	}
	if rebooted && status.Complete {
		m.failf("%s: a replica without its memory says that it can be resumed", what)
	}
	if m.resume {
		from, err := m.peer.TakeOver(ctx, 9)
		switch {
		case err == nil:
			m.whole(what, from, counts, sequence)
			return
		case counts && !rebooted && what != "both without power":
			m.failf("%s: a replica that counts (checkpoint %d) is not resumed: %v", what, sequence, err)
		case !errors.Is(err, replica.ErrMemoryAbsent) && !errors.Is(err, replica.ErrNoCheckpoint):
			m.failf("%s: %v", what, err)
		}
	}
	content := m.peer.Content()
	if counts && content.Held {
		m.failf("%s: a replica that counts keeps something older", what)
	}
	if err := m.peer.TakeOverDisks(ctx, 9); err != nil {
		m.failf("%s: the disks are not taken over: %v", what, err)
	} else if err := m.setBack(content); err != nil {
		m.failf("%s: the disks were held %v, whole %v: %v", what, content.Held, content.Whole, err)
	} else if counts && !rebooted && !m.resume {
		if err := m.guest.writeHistory.follow(m.peer.config.Disks, ackedBy(acked)); err != nil {
			m.failf("%s: a replica that counts lacks a write: %v", what, err)
		}
	} else if rebooted && sequence != 0 {
		m.guest.writeHistory.promise(sequence)
		if err := m.guest.writeHistory.follow(m.peer.config.Disks, nothingDurableLost); err != nil {
			m.failf("%s: checkpoint %d was acknowledged and is not on the disks: %v", what, sequence, err)
		}
	}
}

// checkConsistent checks disks that were reported consistent, or that preserved a consistent state.
func (m *moment) setBack(content mirror.Content) error {
	if content.Held {
		heldMoments.Add(1)
	}
	if !content.Held && !content.Whole {
		return nil
	}
	return m.guest.writeHistory.legal(m.peer.config.Disks)
}

// preservedRuns counts the runs in which the replica had preserved its state from before a resync.
var heldMoments atomic.Int64

// checkCheckpoint checks the checkpoint that a promotion returned.
func (m *moment) whole(what string, from replica.Checkpoint, counts bool, sequence uint64) {
	if counts && from.Sequence < sequence {
		m.failf("%s: checkpoint %d, %d was acknowledged", what, from.Sequence, sequence)
	}
	m.guest.mu.Lock()
	want := m.guest.instants[from.Sequence]
	m.guest.mu.Unlock()
	ram, err := os.ReadFile(from.RAMPath)
	if err != nil || !bytes.Equal(ram, want) || string(from.Blob) != fmt.Sprintf("devices %d", from.Sequence) {
		m.failf("%s: memory or devices are not those of checkpoint %d: %v", what, from.Sequence, err)
	}
	if _, err := m.peer.Activate(context.Background()); err != nil { // rolls the disks back
		m.failf("%s: %v", what, err)
	}
	if err := m.guest.writeHistory.follow(m.peer.config.Disks, atMark(from.Sequence)); err != nil {
		m.failf("%s: the disks are not those of checkpoint %d: %v", what, from.Sequence, err)
	}
}

// acknowledged returns the index of the newest acknowledged version of every sector.
func (l *writeHistory) acknowledged() map[string][]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	acked := map[string][]int{}
	for name, d := range l.disks {
		acked[name] = slices.Clone(d.acked)
	}
	return acked
}

// ackedBy allows the content that was acknowledged in acked, or any later write.
func ackedBy(acked map[string][]int) rule {
	return func(l *writeHistory, disk string, at int) []uint64 {
		return l.disks[disk].versions[at][acked[disk][at]:]
	}
}
