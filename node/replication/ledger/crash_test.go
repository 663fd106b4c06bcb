//go:build !race

package ledger

import (
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/store/durable"
	"vmctl/store/durable/durabletest"
	"vmctl/store/shmtest"
)

// These tests drive two ledgers as the replicator and QEMU do, and cut the power of either or both
// hosts at every step. The ledger files are real. The image is a model with two chunks per extent,
// and may lose any unflushed write.

const (
	modelChunks = 12
	modelDisk   = "d"
	modelSize   = modelChunks / 2 * ExtentSize
)

func offsetOf(chunk int) int64 { return int64(chunk/2)*ExtentSize + int64(chunk%2)*7*ChunkSize }

func has(s DiskChunkBitmap, chunk int) bool {
	return slices.Contains(chunksOf(s, modelSize), offsetOf(chunk)/ChunkSize)
}

// image models a disk image: one value for each chunk, and the file's ctime as the last element.
type image [modelChunks + 1]int

type host struct {
	*Ledger
	dir           string
	simDisk       *durabletest.CrashSimulator
	cache, stable image
	left          *image // the image after the power loss; nil while the host is up
	boots         int
	hasRun        bool
	undo          map[int]int // the replica's content at the last checkpoint
}

type world struct {
	t              *testing.T
	root           string
	mutant         mutant
	random, chance *rand.Rand // for the scenario, and for the effects of a power loss
	owner, replica *host
	clock          int

	steps, cutAt int
	victims      int // hosts that lose power; bit 0: the owner; bit 1: the replica

	log       *ActivityLog
	unlocked  map[int]bool // extents that QEMU's write filter lets writes pass to
	bitmap    DiskChunkBitmap
	dirty     DiskChunkBitmap
	mirrored  bool
	linked    bool
	lossy     bool
	passed    []string
	snapshots map[string]image

	links, partial int
	violation      error
}

func (w *world) boot(h *host) {
	h.boots++
	dir, err := os.MkdirTemp(w.root, "")
	must(w.t, err)
	if h.simDisk == nil {
		must(w.t, os.WriteFile(filepath.Join(dir, modelDisk), nil, 0o600))
	} else {
		h.simDisk.WriteCrashState(w.t, w.chance.Uint64N(4), dir)
		h.cache, h.stable, h.left, h.undo = *h.left, *h.left, nil, nil
	}
	h.dir, h.simDisk = dir, durabletest.New(w.t, dir, 0, false)
	watch := h.simDisk.FileSystem().BeforeChange
	h.Ledger = open(Options{
		Dir: dir, ActivityLogFileName: "log", Guest: "g", BootID: fmt.Sprint(h.boots), GuestRanSinceReplica: h.hasRun, Log: slog.New(slog.DiscardHandler),
		ImagePath: func(disk string) string { return filepath.Join(dir, disk) },
		Stat: func(string) ImageFingerprint {
			return ImageFingerprint{File: "file", Changed: int64(h.cache[modelChunks])}
		},
		Files: durable.FileSystem{BeforeChange: func(c durable.FileChange) error {
			w.step()
			if c.Kind == durable.Sync && filepath.Base(c.Path) == modelDisk {
				h.stable = h.cache
			}
			return watch(c)
		}},
	}, w.mutant)
}

// step counts one step, and reports whether both hosts are still up.
func (w *world) step() bool {
	if w.steps++; w.steps == w.cutAt {
		for i, h := range []*host{w.owner, w.replica} {
			if w.victims>>i&1 == 0 {
				continue
			}
			h.simDisk.Crash()
			h.left = new(h.stable)
			for i := range h.left {
				if w.chance.IntN(2) == 0 {
					h.left[i] = h.cache[i]
				}
			}
		}
	}
	return w.up()
}

func (w *world) up() bool { return w.owner.left == nil && w.replica.left == nil }

func (w *world) put(h *host, chunk, value int) {
	w.clock++
	h.cache[chunk], h.cache[modelChunks] = value, w.clock
}

func (w *world) apply(chunk int) {
	h := w.replica
	if _, logged := h.undo[chunk]; !logged && h.undo != nil {
		h.undo[chunk] = h.cache[chunk]
	}
	h.RecordWrite(modelDisk, offsetOf(chunk), 1)
	w.put(h, chunk, w.owner.cache[chunk])
}

// write simulates a guest write, which completes unless the owner fails.
func (w *world) write() {
	chunk := w.random.IntN(modelChunks)
	if w.log != nil && !w.unlocked[chunk/2] {
		_ = w.log.MarkHot(0, offsetOf(chunk), ChunkSize)
	}
	w.put(w.owner, chunk, w.clock+1)
	w.bitmap.Add(offsetOf(chunk), 1)
	up := w.step()
	if !w.mirrored {
		return
	}
	w.owner.RecordWrite(modelDisk, offsetOf(chunk), 1)
	if w.linked && up {
		w.apply(chunk)
	} else {
		w.dirty.Add(offsetOf(chunk), 1)
	}
}

func (w *world) maybeWrite() {
	if w.random.IntN(2) == 0 {
		w.write()
	}
}

func (w *world) unlock() {
	for span := range w.log.TakeNewlyHotExtents()[0].ByteRanges(modelSize) {
		for at := span.Start; at < span.End; at += ExtentSize {
			w.unlocked[int(at/ExtentSize)] = true
		}
	}
}

func (w *world) cool() {
	w.log.BeginHotExtentEviction(int64(w.random.IntN(2))*modelSize, time.Time{})
	w.maybeWrite()
	w.unlocked, w.bitmap = map[int]bool{}, DiskChunkBitmap{}
	w.maybeWrite()
	w.unlock()
	w.owner.SetOutOfSync(ChunksByDisk{modelDisk: w.dirty})
	_ = w.log.EndHotExtentEviction()
}

func (w *world) closeLog() {
	if w.log != nil {
		_ = w.log.Close()
	}
	w.log, w.mirrored = nil, false
}

// start boots the guest and starts mirroring.
func (w *world) start() {
	h := w.owner
	h.InvalidateModifiedImages()
	h.hasRun = true
	_ = h.RecordQEMUStart()
	w.bitmap = DiskChunkBitmap{}
	w.maybeWrite()
	w.step()
	h.AddDirtyBitmaps([]string{modelDisk}, ChunksByDisk{modelDisk: w.bitmap}, false)
	w.dirty, w.mirrored = h.SetDiskSizes(map[string]int64{modelDisk: modelSize})[modelDisk], true
	var err error
	if w.log, err = h.NewActivityLog([]Disk{{modelDisk, modelSize}}, 0); err == nil {
		w.unlocked = map[int]bool{}
		w.cool()
	}
}

func (w *world) stop(clean bool) {
	if !clean { // a write that never reaches the mirror
		w.mirrored = false
		w.write()
	}
	w.closeLog()
	w.owner.SetOutOfSync(ChunksByDisk{modelDisk: w.dirty})
	w.owner.SetAllWritesRecorded(true)
	_ = w.owner.RecordQEMUExit(clean)
}

func (w *world) link() {
	if w.linked || !w.step() {
		return
	}
	_, _ = w.replica.BeginReplicaWrites()
	if !w.step() {
		return
	}
	w.replica.hasRun = false
	w.replica.SetDiskSizes(map[string]int64{modelDisk: modelSize})
	report := w.replica.ReplicaResyncState()
	match, _ := w.owner.CompareWithReplica(report, false)
	if w.links++; match.Generation == "" {
		w.dirty.Add(0, modelSize)
	} else {
		w.dirty.Union(match.ChunksToResync[modelDisk])
		w.partial++
	}
	for chunk := range modelChunks {
		if w.owner.cache[chunk] != w.replica.cache[chunk] && !has(w.dirty, chunk) {
			w.violation = fmt.Errorf("chunk %d differs, and is not compared", chunk)
		}
	}
	if w.step() {
		_ = w.replica.DropGenerationIfMismatched(match.Generation)
		w.linked, w.lossy, w.passed = true, report.Lossy, report.Snapshots
	}
}

func (w *world) unlink() {
	if w.linked = false; w.replica.left == nil && w.replica.FlushImages() == nil {
		_ = w.replica.EndReplicaWrites()
	}
}

// resync compares either all dirty chunks or only the first few.
func (w *world) resync() {
	end := []int{modelChunks, modelChunks, w.random.IntN(modelChunks)}[w.random.IntN(3)]
	var rest DiskChunkBitmap
	for chunk := range modelChunks {
		if has(w.dirty, chunk) && chunk >= end {
			rest.Add(offsetOf(chunk), 1)
		} else if has(w.dirty, chunk) && w.owner.cache[chunk] != w.replica.cache[chunk] {
			w.apply(chunk)
		}
	}
	w.dirty = rest
}

func (w *world) renew() {
	missing := slices.DeleteFunc(w.owner.TrackedSnapshotIDs(), func(id string) bool { return slices.Contains(w.passed, id) })
	w.owner.SetOutOfSync(ChunksByDisk{modelDisk: w.dirty})
	generation, _ := w.owner.PrepareGeneration()
	if w.maybeWrite(); !w.step() {
		return
	}
	proposal := w.owner.ProposeGeneration(generation, ChunksByDisk{modelDisk: w.dirty}, w.lossy, missing)
	must(w.t, w.replica.MergeProposedChangedBlocks(proposal))
	_, _ = w.owner.FlushImages(), w.replica.FlushImages()
	w.maybeWrite()
	if _, _ = w.replica.AcceptGeneration(generation); w.step() {
		_ = w.owner.ConfirmGeneration(generation)
		w.lossy, w.passed = false, append(w.passed, missing...)
	}
}

func (w *world) snapshot() {
	id := fmt.Sprint("s", len(w.snapshots))
	w.owner.TrackChangesSinceSnapshot(id, []string{modelDisk})
	w.snapshots[id] = w.owner.cache
	w.maybeWrite()
	_ = w.owner.CommitSnapshot(id, nil)
}

// promote makes the replica the owner, at its last checkpoint if rollback is set.
func (w *world) promote(rollback bool) {
	h := w.replica
	h.PromoteReplica()
	h.hasRun = true
	for _, chunk := range slices.Sorted(maps.Keys(h.undo)) {
		if rollback {
			h.RecordUnreplicatedWrite(modelDisk, offsetOf(chunk), 1)
			w.put(h, chunk, h.undo[chunk])
		}
	}
	w.owner, w.replica, w.linked, h.undo = h, w.owner, false, nil
}

func (w *world) act() {
	switch n := w.random.IntN(20); {
	case n < 6:
		w.write()
	case n < 7:
		w.unlock()
	case n < 9:
		w.cool()
	case n < 10:
		w.snapshot()
	case !w.linked:
		w.link()
	case n < 13:
		w.resync()
		w.replica.undo = map[int]int{}
	case n < 16:
		w.renew()
	case n < 17:
		w.unlink()
	case n < 19:
		w.stop(n == 17)
		w.unlink()
		w.start()
	default:
		if w.stop(true); w.step() {
			w.promote(false)
		}
		w.linked = false
		w.start()
	}
}

// recover powers the hosts on. If the owner has failed, either host continues with the guest.
func (w *world) recover() {
	ownerFailed, replicaFailed := w.owner.left != nil, w.replica.left != nil
	if replicaFailed {
		w.boot(w.replica)
		_ = w.replica.RecordQEMUExit(false)
	}
	if w.linked = false; !ownerFailed {
		return
	}
	w.closeLog()
	w.boot(w.owner)
	_ = w.owner.RecordQEMUExit(false)
	if !w.replica.hasRun && w.chance.IntN(2) == 0 {
		w.promote(true)
	} else if !replicaFailed {
		w.unlink()
	}
	w.start()
}

func (w *world) checkChanges() {
	for _, h := range []*host{w.owner, w.replica} {
		for _, id := range h.TrackedSnapshotIDs() {
			changed, known := h.ChangedSinceSnapshot(id, modelDisk)
			for chunk := range modelChunks {
				if known && h.cache[chunk] != w.snapshots[id][chunk] && !has(changed, chunk) {
					w.violation = fmt.Errorf("chunk %d differs from snapshot %s, and is not tracked", chunk, id)
				}
			}
		}
	}
}

// play runs a scenario with a power loss at step cutAt and a second one soon afterwards. It returns
// nil if the scenario has fewer steps.
func play(t *testing.T, root string, m mutant, seed uint64, cutAt, victims int) *world {
	dir, err := os.MkdirTemp(root, "")
	must(t, err)
	defer os.RemoveAll(dir)
	w := &world{
		t: t, root: dir, mutant: m, owner: new(host), replica: new(host), cutAt: cutAt, victims: victims, snapshots: map[string]image{},
		random: rand.New(rand.NewPCG(seed, 1)), chance: rand.New(rand.NewPCG(seed, uint64(cutAt*4+victims))),
	}
	defer w.closeLog()
	w.boot(w.owner)
	w.boot(w.replica)
	w.start()
	if w.link(); w.up() {
		w.renew()
	}
	for i := 0; i < 30 && w.up(); i++ {
		w.act()
	}
	if w.up() {
		return nil
	}
	w.cutAt, w.victims = w.steps+1+w.chance.IntN(60), 1+w.chance.IntN(3)
	for !w.up() {
		if w.recover(); w.up() {
			w.link()
		}
		for i := 0; i < 6 && w.up(); i++ {
			w.checkChanges()
			w.act()
		}
	}
	return w
}

// everyCut runs a scenario with a power loss at each step in turn, and returns the first violation.
func everyCut(t *testing.T, m mutant, seed uint64) (links, partial int, violation error) {
	root := shmtest.TempDir(t)
	for cutAt := 1; ; cutAt++ {
		for victims := 1; victims <= 3; victims++ {
			w := play(t, root, m, seed, cutAt, victims)
			if w == nil {
				return links, partial, nil
			}
			if links, partial = links+w.links, partial+w.partial; w.violation != nil {
				return links, partial, fmt.Errorf("seed %d, cut at step %d of hosts %02b: %w", seed, cutAt, victims, w.violation)
			}
		}
	}
}

// crashSeeds is larger with the build tag "long".
var crashSeeds = 1

func TestPowerCutAtEveryStep(t *testing.T) {
	var links, partial int
	for seed := range uint64(crashSeeds) {
		l, p, err := everyCut(t, noMutant, seed)
		must(t, err)
		links, partial = links+l, partial+p
	}
	// Not every resync can be partial: the first one of each scenario is full, and so is the one
	// after a power loss during a guest start.
	if t.Logf("%d of %d resyncs were partial", partial, links); partial < links/3 {
		t.Error("too few resyncs were partial")
	}
}
