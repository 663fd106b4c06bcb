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

	"vmctl/node/replication/mirror"
	"vmctl/node/replication/replica"
	"vmctl/store/durable/durabletest"
	"vmctl/store/needtest"
	"vmctl/store/seedtest"
	"vmctl/store/shmtest"
)

var momentsRandom = seedtest.NewRand()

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
	needtest.SharedMemory(t)
	count := uint64(*moments)
	if underRace {
		count = min(count, 40) // "make sim-long" runs the full count
	}
	first := seedtest.Seed() * 1000
	if *momentSeed != 0 {
		first, count = *momentSeed, 1
	}
	t.Logf("seeds start at %d; run a single one with -moments.seed=N", first)
	var mu sync.Mutex
	outcomes := map[string]int{}
	var next atomic.Uint64
	var workers sync.WaitGroup
	for range 4 {
		workers.Go(func() {
			for n := next.Add(1) - 1; n < count && !t.Failed(); n = next.Add(1) - 1 {
				what := newPowerCutRun(t, first+n).run()
				mu.Lock()
				outcomes[what]++
				mu.Unlock()
			}
		})
	}
	workers.Wait()
	t.Logf("%3d runs preserved and restored the pre-resync content", preservedRuns.Load())
	if count >= 100 && preservedRuns.Load() == 0 {
		t.Error("no power cut hit the resync of a previously consistent replica")
	}
	for _, what := range slices.Sorted(maps.Keys(outcomes)) {
		t.Logf("%3d times: %s", outcomes[what], what)
	}
}

// powerCutRun simulates two nodes and one guest up to a power cut.
type powerCutRun struct {
	t      testing.TB
	seed   uint64
	random *rand.Rand
	dir    string
	resume bool
	rate   int64 // resync rate limit; 0 for no limit
	guest  *syntheticGuest

	mu      sync.Mutex // guards the peer, which crashes and restarts
	peer    *Replica
	disk    *durabletest.CrashSimulator
	root    string
	ram     string
	boots   int
	joined  int // the peer's boot in which an owner last connected
	streams []Stream

	syncMu    sync.Mutex
	inSync    bool
	lowMemory atomic.Bool // the peer is low on memory

	protector *Protector
	cancel    context.CancelFunc
	done      chan struct{}
}

func newPowerCutRun(t testing.TB, seed uint64) *powerCutRun {
	m := &powerCutRun{t: t, seed: seed, random: rand.New(rand.NewPCG(seed, 3)), dir: shmtest.TempDir(t), boots: 1}
	m.resume, m.rate = m.random.IntN(2) > 0, []int64{0, 1 << 20, 500_000}[m.random.IntN(3)]
	m.root, m.ram = filepath.Join(m.dir, "peer"), filepath.Join(m.dir, "peer-ram")
	must(t, os.MkdirAll(m.root, 0o700))
	m.guest = newSyntheticGuest(t, m.dir, replicaConfigIn(m.root, m.ram).Disks)
	return m
}

func (m *powerCutRun) failf(format string, args ...any) {
	m.t.Errorf("seed %d: %s", m.seed, fmt.Sprintf(format, args...))
}

// run runs the simulation up to the power cut and returns a description of the cut.
func (m *powerCutRun) run() string {
	m.startPeer()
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
		m.lowMemory.Store(true)
		m.sleep(16)
		return m.cutPower()
	case 2:
		m.awaitSync()
	}
	m.sleep(40)
	return m.cutPower()
}

func (m *powerCutRun) sleep(maxMillis int) {
	time.Sleep(time.Duration(m.random.IntN(maxMillis*1000)) * time.Microsecond)
}

// awaitSync waits a limited time for the replica to be in sync.
func (m *powerCutRun) awaitSync() {
	for range 400 {
		m.syncMu.Lock()
		inSync := m.inSync
		m.syncMu.Unlock()
		if inSync {
			return
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// start starts a new agent on the owner.
func (m *powerCutRun) start(outdated bool) {
	config := ProtectorConfig{
		UUID: "g", Epoch: testEpoch, SequenceCounterPath: filepath.Join(m.dir, "counter"), Machine: m.guest,
		Disks: m.guest.disks, Mirror: healthyMirror{}, MirrorTargetSocket: m.guest.targetPath(), NBDSocket: m.guest.exportPath(),
		Outdated: outdated, Log: slog.New(slog.DiscardHandler),
		ackDeadline: 100 * time.Millisecond, DiskPolicy: limitedResync(func() int64 { return m.rate }),
		testPauseTimeout: time.Hour,
		Replica: &fakeReplicaState{
			markOutdated: m.degrade, markInSync: m.synced,
			isOutdated: func() bool { m.syncMu.Lock(); defer m.syncMu.Unlock(); return !m.inSync },
		},
		Memory: fixedMemory(testRAMSize),
	}
	if m.resume {
		config.RAMPath, config.RAMSize = m.guest.ramPath(), testRAMSize
	}
	var err error
	m.protector, err = NewProtector(config)
	must(m.t, err)
	ctx, end := context.WithCancel(context.Background())
	m.cancel, m.done = end, make(chan struct{})
	go func() {
		defer close(m.done)
		for ctx.Err() == nil { // reconnect as the real agent does
			interval := func() time.Duration { return 8 * time.Millisecond }
			_ = m.protector.ReplicateOverLink(ctx, m.dial((*Replica).ReceiveDiskWrites), m.dial((*Replica).ReceiveCheckpoints), interval)
			_ = m.degrade(ctx)
			select {
			case <-time.After(5 * time.Millisecond):
			case <-ctx.Done():
			}
		}
	}()
}

// stop stops the owner's agent.
func (m *powerCutRun) stop() {
	m.cancel()
	<-m.done
	must(m.t, m.protector.Close())
}

func (m *powerCutRun) degrade(context.Context) error {
	time.Sleep(time.Duration(momentsRandom.IntN(4000)) * time.Microsecond) // simulates the round trip to the witness
	return m.setInSync(false)
}
func (m *powerCutRun) synced(context.Context) error { return m.setInSync(true) }
func (m *powerCutRun) setInSync(inSync bool) error {
	m.syncMu.Lock()
	defer m.syncMu.Unlock()
	m.inSync = inSync
	return nil
}

func (m *powerCutRun) dial(serve func(*Replica, context.Context, Stream) error) DialFunc {
	return func(context.Context) (Stream, mirror.ReplicaInfo, error) {
		m.mu.Lock()
		defer m.mu.Unlock()
		if m.peer == nil {
			return nil, mirror.ReplicaInfo{}, durabletest.ErrCrashed
		}
		peer := m.peer
		peerInfo, err := peer.PrepareDiskHandshake()
		if err != nil {
			return nil, peerInfo, err
		}
		m.joined = m.boots
		stream := connect(func(ctx context.Context, s Stream) error { return serve(peer, ctx, s) })
		m.streams = append(m.streams, stream)
		return stream, peerInfo, nil
	}
}

// startPeer opens the peer's replica.
func (m *powerCutRun) startPeer() {
	m.mu.Lock()
	defer m.mu.Unlock()
	config := replicaConfigIn(m.root, m.ram)
	config.UUID, config.BootID, config.SpareMemory = "g", fmt.Sprintf("boot-%d", m.boots), m.spareMemory
	m.disk = durabletest.New(m.t, m.root, 0, false)
	m.disk.DelayChange = func() {
		if momentsRandom.IntN(8) == 0 {
			time.Sleep(time.Duration(momentsRandom.IntN(400)) * time.Microsecond)
		}
	}
	config.files = m.disk.FileSystem()
	rebindIdentity(m.t, config)
	var err error
	if m.peer, err = OpenReplica(context.Background(), config); err != nil {
		m.peer = nil
		m.failf("the peer's replica does not open: %v", err)
	}
}

// spareMemory returns the peer's spare memory, which is often too little for two images.
func (m *powerCutRun) spareMemory() int64 {
	if m.lowMemory.Load() {
		return -1
	}
	return []int64{testRAMSize / 2, 2 * testRAMSize}[momentsRandom.IntN(2)]
}

// crashPeer kills the peer's process immediately or, if power is true, cuts its power.
func (m *powerCutRun) crashPeer(power bool) {
	m.disk.Crash()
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
		m.disk.WriteCrashState(m.t, m.random.Uint64N(20), next)
		m.root, m.ram = next, next+"-ram"
	}
}

// disturb injects a fault from which the nodes recover.
func (m *powerCutRun) disturb() {
	switch m.random.IntN(6) {
	case 4, 5:
		m.lowMemory.Store(true)
		m.sleep(100)
		m.lowMemory.Store(false)
	case 0:
		m.mu.Lock()
		for _, s := range m.streams {
			_ = s.Close()
		}
		m.streams = nil
		m.mu.Unlock()
	case 1:
		m.crashPeer(false)
		m.sleep(200)
		m.startPeer()
	case 2:
		m.crashPeer(true)
		m.sleep(200)
		m.startPeer()
	default:
		m.stop()
		_ = m.degrade(context.Background()) // an adopting agent first marks the replica outdated
		m.start(true)
	}
}

// cutPower performs the final power cut. It reads the acknowledged writes and the sync state before
// the cut, so concurrent writes can only be newer.
func (m *powerCutRun) cutPower() string {
	const ownerCut, peerKilled, bothCut = "owner's power cut", "peer killed, then owner's power cut", "both without power"
	what := []string{ownerCut, peerKilled, bothCut}[m.random.IntN(3)]
	if what != ownerCut { // the owner fails a moment later
		m.crashPeer(what == bothCut)
		m.sleep(3)
	}
	m.syncMu.Lock()
	inSync, acked := m.inSync, m.guest.writeHistory.acknowledged()
	sequence, disks := m.protector.LastCheckpoint().Sequence, m.protector.MirrorState()
	m.syncMu.Unlock()
	m.guest.kill()
	m.mu.Lock() // read before the peer restarts, because the agent may still connect to it
	rebooted := m.joined != m.boots
	m.mu.Unlock()
	if what != ownerCut {
		m.startPeer()
	}
	m.checkFailover(what, inSync, rebooted, sequence, acked)
	m.stop()
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.peer != nil {
		_ = m.peer.Close()
	}
	if inSync {
		return what + ", the replica counts"
	}
	return fmt.Sprintf("%s, the replica does not count (disks %s, outdated %v)", what, disks.Phase, disks.Outdated)
}

// checkFailover promotes the replica and checks the result.
func (m *powerCutRun) checkFailover(what string, inSync, rebooted bool, sequence uint64, acked map[string][]int) {
	if m.peer == nil {
		return
	}
	ctx := context.Background()
	status, err := m.peer.Status(ctx)
	if err != nil {
		m.failf("%s: %v", what, err)
		return
	}
	if rebooted && status.Resumable {
		m.failf("%s: a replica without its memory says that it can be resumed", what)
	}
	if m.resume {
		from, err := m.peer.Promote(ctx, 9)
		switch {
		case err == nil:
			m.checkCheckpoint(what, from, inSync, sequence)
			return
		case inSync && !rebooted && what != "both without power":
			m.failf("%s: a replica that counts (checkpoint %d) is not resumed: %v", what, sequence, err)
		case !errors.Is(err, replica.ErrMemoryAbsent) && !errors.Is(err, replica.ErrNoCheckpoint):
			m.failf("%s: %v", what, err)
		}
	}
	content := m.peer.DiskConsistency()
	if inSync && content.HasPreResyncContent {
		m.failf("%s: a replica that counts keeps something older", what)
	}
	if err := m.peer.PromoteDisks(ctx, 9); err != nil {
		m.failf("%s: the disks are not taken over: %v", what, err)
	} else if err := m.checkConsistent(content); err != nil {
		m.failf("%s: the disks were held %v, whole %v: %v", what, content.HasPreResyncContent, content.Consistent, err)
	} else if inSync && !rebooted && !m.resume {
		if err := m.guest.writeHistory.checkRule(m.peer.config.Disks, ackedBy(acked)); err != nil {
			m.failf("%s: a replica that counts lacks a write: %v", what, err)
		}
	} else if rebooted && sequence != 0 {
		m.guest.writeHistory.markDurable(sequence)
		if err := m.guest.writeHistory.checkRule(m.peer.config.Disks, nothingDurableLost); err != nil {
			m.failf("%s: checkpoint %d was acknowledged and is not on the disks: %v", what, sequence, err)
		}
	}
}

// checkConsistent checks disks that were reported consistent, or that preserved a consistent state.
func (m *powerCutRun) checkConsistent(content mirror.ReplicaConsistency) error {
	if content.HasPreResyncContent {
		preservedRuns.Add(1)
	}
	if !content.HasPreResyncContent && !content.Consistent {
		return nil
	}
	return m.guest.writeHistory.checkCrashConsistent(m.peer.config.Disks)
}

// preservedRuns counts the runs in which the replica had preserved its state from before a resync.
var preservedRuns atomic.Int64

// checkCheckpoint checks the checkpoint that a promotion returned.
func (m *powerCutRun) checkCheckpoint(what string, from replica.Checkpoint, inSync bool, sequence uint64) {
	if inSync && from.Sequence < sequence {
		m.failf("%s: checkpoint %d, %d was acknowledged", what, from.Sequence, sequence)
	}
	m.guest.mu.Lock()
	want := m.guest.ramAtPause[from.Sequence]
	m.guest.mu.Unlock()
	ram, err := os.ReadFile(from.RAMPath)
	if err != nil || !bytes.Equal(ram, want) || string(from.DeviceState) != fmt.Sprintf("devices %d", from.Sequence) {
		m.failf("%s: memory or devices are not those of checkpoint %d: %v", what, from.Sequence, err)
	}
	if _, err := m.peer.ActivatePromotedCheckpoint(context.Background()); err != nil { // rolls the disks back
		m.failf("%s: %v", what, err)
	}
	if err := m.guest.writeHistory.checkRule(m.peer.config.Disks, atMark(from.Sequence)); err != nil {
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
