package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/replication/mirror"
	"vmctl/node/replication/replica"
	"vmctl/store/shmtest"
	"vmctl/vm/memory"
)

const (
	testRAMSize = 70 * memory.PageSize // more than one block, and not a multiple of the block size
	testEpoch   = 3
)

// scriptedOwner simulates an owner without QEMU. It drives a replica step by step and records what
// the replica has acknowledged.
type scriptedOwner struct {
	t            testing.TB
	random       *rand.Rand
	config       ReplicaConfig
	s            *Replica
	writeHistory *writeHistory

	disks  Stream
	lastID uint64

	ram        []byte
	file       *memory.WritableImage
	image      *memory.Image
	copy       *memory.IncrementalRAMCopier
	agents     byte
	sender     *replica.Sender
	number     uint64
	ramAtPause map[uint64][]byte

	tried, acked uint64 // last checkpoint sent, and last acknowledged
	floor        uint64 // the replica has confirmed that it refuses epochs below this one
	invalidating bool
	invalidated  bool
	promoting    bool // a promotion has started
	activating   bool // the disk rollback has started too
	promoted     bool // the promotion is complete

	holdMark        uint64 // marker of the state that a resync must preserve; 0 for none
	preserved       bool   // the replica has confirmed that it preserves the state at holdMark
	finishingResync bool   // the resync is ending, so the state at holdMark may be dropped
	wasConsistent   bool   // the replica has been consistent at least once
}

// replicaConfigIn returns the configuration of a replica in the directory root, with its memory in
// the directory ram.
func replicaConfigIn(root, ram string) ReplicaConfig {
	config := ReplicaConfig{
		UUID: "8f14e45f-ceea-467f-9538-6d1a1f0f1a11", Epoch: testEpoch, Dir: filepath.Join(root, "guest", "replica"), RAMDir: ram,
		MaxRAM: func() int64 { return testRAMSize }, MaxResyncUndoBytes: 1 << 20, Log: slog.New(slog.DiscardHandler), BootID: "boot-1",
	}
	for i, sectors := range []int64{203, 130} {
		name := fmt.Sprintf("d%d", i)
		config.Disks = append(config.Disks, DiskImage{Name: name, Path: filepath.Join(root, "guest", "disks", name+".raw"), Size: sectors * sector})
	}
	return config
}

func newScriptedOwner(t testing.TB, seed uint64, config ReplicaConfig) *scriptedOwner {
	t.Helper()
	g := &scriptedOwner{t: t, random: rand.New(rand.NewPCG(seed, 1)), config: config, writeHistory: newWriteHistory(config.Disks),
		ram: make([]byte, testRAMSize), ramAtPause: map[uint64][]byte{}}
	path := filepath.Join(shmtest.TempDir(t), "ram")
	var err error
	g.file, err = memory.CreateImage(path, testRAMSize)
	must(t, err)
	g.image, err = memory.OpenImage(path, testRAMSize)
	must(t, err)
	t.Cleanup(func() {
		must(t, errors.Join(g.closeSender(), g.image.Close(), g.file.Close()))
	})
	return g
}

// Next implements replica.SequenceSource.
func (g *scriptedOwner) Next(above uint64) (uint64, error) {
	g.number = max(g.number, above) + 1
	return g.number, nil
}

// restartAgent simulates a new agent. The agent uses a new spec hash, so its first checkpoint is a
// full image.
func (g *scriptedOwner) restartAgent() error {
	if err := g.closeSender(); err != nil {
		return err
	}
	var err error
	if g.copy, err = memory.NewCopier(g.image, memory.NewAlwaysDirtyLog(g.image.PageCount())); err != nil {
		return err
	}
	g.agents++
	g.sender, err = replica.NewSender(replica.SenderConfig{
		Epoch: g.config.Epoch, SpecHash: []byte{g.agents}, RAMCopier: g.copy, Sequencer: g, AckTimeout: 10 * time.Second,
	})
	if err != nil {
		return err
	}
	_, err = g.sender.Attach(context.Background(), connect(g.s.ReceiveCheckpoints))
	return err
}

func (g *scriptedOwner) closeSender() (err error) {
	if g.sender != nil {
		err = errors.Join(g.sender.Close(), g.copy.Close())
		g.sender = nil
	}
	return err
}

// connect starts serve on one end of a pipe and returns the other end.
func connect(serve func(context.Context, Stream) error) Stream {
	near, far := net.Pipe()
	go func() { _ = serve(context.Background(), wire.NewConn(far, wire.Options{})) }()
	return wire.NewConn(near, wire.Options{})
}

// connectDisks opens a disk replication stream.
func (g *scriptedOwner) connectDisks() error {
	g.disks, g.lastID = connect(g.s.ReceiveDiskWrites), 0
	hello := &mirror.Hello{Guest: g.config.UUID, Epoch: g.config.Epoch}
	for _, d := range g.config.Disks {
		hello.Disks = append(hello.Disks, mirror.DiskInfo{Name: d.Name, Size: d.Size})
	}
	return g.disks.Send(mirror.KindHello, hello)
}

// frame sends one frame and waits until the replica has applied it.
func (g *scriptedOwner) frame(kind wire.FrameKind, body func(id uint64) any) error {
	g.lastID++
	// Send in the background: a failed replica writes an error and stops reading, which would
	// deadlock a synchronous send. The send error can be ignored, because an unread frame is never
	// acknowledged.
	stream, message := g.disks, body(g.lastID)
	go func() { _ = stream.Send(kind, message) }()
	for {
		kind, body, err := g.disks.Receive()
		if err != nil {
			return err
		}
		var ack mirror.Ack
		if kind != mirror.KindAck {
			return fmt.Errorf("the replica says %q", body)
		}
		if err := wire.Decode(body, &ack); err != nil || ack.ID == g.lastID {
			return err
		}
	}
}

func (g *scriptedOwner) write(w sectorWrite) error {
	number := uint32(slices.IndexFunc(g.config.Disks, func(d DiskImage) bool { return d.Name == w.disk }))
	err := g.frame(mirror.KindWrite, func(id uint64) any {
		return &mirror.Write{Disk: number, ID: id, Offset: int64(w.first) * sector, Data: w.data()}
	})
	if w.id == 0 {
		panic("zeroes are no write")
	}
	if err == nil {
		g.writeHistory.done(w)
	}
	return err
}

func (g *scriptedOwner) zero(w sectorWrite) error {
	number := uint32(slices.IndexFunc(g.config.Disks, func(d DiskImage) bool { return d.Name == w.disk }))
	err := g.frame(mirror.KindWriteZeroes, func(id uint64) any {
		return &mirror.WriteZeroes{Disk: number, ID: id, Offset: int64(w.first) * sector, Length: int64(w.count) * sector}
	})
	if err == nil {
		g.writeHistory.done(w)
	}
	return err
}

// fill writes every sector of every disk.
func (g *scriptedOwner) fill() error {
	for _, d := range g.config.Disks {
		if err := g.write(g.writeHistory.begin(d.Name, 0, int(d.Size/sector), false)); err != nil {
			return err
		}
	}
	return nil
}

// writeRandom performs the given number of random writes.
func (g *scriptedOwner) writeRandom(writes int) error {
	for range writes {
		w := g.writeHistory.beginRandom(g.random)
		do := g.write
		if w.id == 0 {
			do = g.zero
		}
		if err := do(w); err != nil {
			return err
		}
	}
	return nil
}

// pause captures a checkpoint and sends only its disk marker.
func (g *scriptedOwner) pause() (out replica.OutgoingCheckpoint, err error) {
	for range 5 {
		page := g.random.IntN(testRAMSize/memory.PageSize) * memory.PageSize
		g.ram[page+g.random.IntN(memory.PageSize)]++
		if _, err := g.file.WriteAt(g.ram[page:page+memory.PageSize], int64(page)); err != nil {
			return out, err
		}
	}
	if out.Sequence, err = g.sender.NextSequence(); err != nil {
		return out, err
	}
	g.copy.CollectDirtyWhilePaused()
	if _, err := g.copy.FillBuffer(context.Background(), testRAMSize+1, 1); err != nil {
		return out, err
	}
	g.ramAtPause[out.Sequence] = slices.Clone(g.ram)
	g.writeHistory.mark(out.Sequence)
	out.DeviceState, out.RunState = fmt.Appendf(nil, "devices %d", out.Sequence), "running"
	return out, g.frame(mirror.KindRollbackMarker, func(id uint64) any { return &mirror.RollbackMarker{ID: id, Sequence: out.Sequence} })
}

// checkpoint captures a checkpoint, writes more data, and then sends the checkpoint.
func (g *scriptedOwner) checkpoint() error { return g.checkpointWithWrites(3) }

func (g *scriptedOwner) checkpointWithWrites(writes int) error {
	out, err := g.pause()
	if err != nil {
		return err
	}
	if err := g.writeRandom(writes); err != nil {
		return err
	}
	g.tried = out.Sequence
	if _, err := g.sender.SendCheckpoint(context.Background(), out); err != nil {
		return err
	}
	g.acked, g.floor = out.Sequence, max(g.floor, g.config.Epoch)
	g.writeHistory.markDurable(out.Sequence)
	_, err = g.s.Status(context.Background()) // waits until the checkpoint is applied
	return err
}

// abandon captures a checkpoint of which only the marker reaches the replica.
func (g *scriptedOwner) abandon() error {
	if _, err := g.pause(); err != nil {
		return err
	}
	return g.writeRandom(3)
}

// flush syncs the replica's disks, as the peer does every second.
func (g *scriptedOwner) flush() error {
	if err := g.s.receiver.Sync(); err != nil {
		return err
	}
	g.writeHistory.markDurable(0)
	return nil
}
