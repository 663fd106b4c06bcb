package checkpoint

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"vmctl/ha/wire"
	"vmctl/node/replication/mirror"
)

// holdMarks is the first marker number under which the write history records a disk state that a
// resync must preserve. It is above every checkpoint's sequence number.
const holdMarks = 1 << 40

// resyncSteps returns a scenario in which a consistent replica receives resync writes in an order
// that the guest never produced, loses its link, and becomes consistent again.
func (g *scriptedOwner) resyncSteps() []func() error {
	scribble := func(writes int) func() error { return func() error { return g.writeRandom(writes) } }
	return []func() error{
		g.connectDisks, g.fill, g.beginResync, scribble(2), g.finishResync, // the first resync has no consistent state to preserve
		g.restartAgent, g.checkpoint, scribble(3),
		g.connectDisks, g.beginResync, scribble(4), g.zeroSome, g.flush, scribble(2),
		g.connectDisks, g.beginResync, scribble(3), g.finishResync, scribble(2),
		g.checkpoint, scribble(2),
		g.connectDisks, g.beginResync, scribble(4),
	}
}

func init() {
	endings["resync"] = func(*scriptedOwner) error { return nil } // ends in the middle of a resync
	endings["resync, booted"] = func(g *scriptedOwner) error {
		g.promoting = true
		err := endings["boot"](g)
		g.promoted = err == nil
		return err
	}
	endings["resync, resumed"] = endings["resume"]
}

// beginResync starts a resync and waits until the replica has processed the request.
func (g *scriptedOwner) beginResync() error {
	if !g.preserved && g.wasConsistent {
		g.holdMark = holdMarks + uint64(len(g.writeHistory.marks))
		g.writeHistory.mark(g.holdMark)
	}
	if err := g.disks.Send(mirror.KindResyncBegin, &mirror.ResyncBegin{Preserve: true}); err != nil {
		return err
	}
	// An empty Zero frame is a barrier: its acknowledgement proves that the replica has processed
	// the preceding request to preserve its disks.
	err := g.frame(mirror.KindWriteZeroes, func(id uint64) any { return &mirror.WriteZeroes{Disk: 0, ID: id, Offset: 0, Length: 0} })
	g.preserved = err == nil && g.holdMark != 0
	return err
}

// finishResync completes the resync.
func (g *scriptedOwner) finishResync() error {
	g.finishingResync = true
	if err := g.disks.Send(mirror.KindResyncEnd, &mirror.ResyncEnd{ID: 1}); err != nil {
		return err
	}
	kind, body, err := g.disks.Receive()
	if err == nil && kind != mirror.KindResyncEnd {
		err = fmt.Errorf("the replica says %q", body)
	}
	var m mirror.ResyncEnd
	if err = errors.Join(err, wire.Decode(body, &m)); err != nil {
		return err
	}
	g.holdMark, g.preserved, g.finishingResync, g.wasConsistent = 0, false, false, true
	g.writeHistory.markDurable(0)
	return nil
}

// zeroSome punches a hole that spans more than one undo record.
func (g *scriptedOwner) zeroSome() error { return g.zero(g.writeHistory.begin("d0", 3, 100, true)) }

// rebindIdentity updates the identity file of a copied replica with the inodes of the copied
// images.
func rebindIdentity(t testing.TB, config ReplicaConfig) {
	t.Helper()
	path := filepath.Join(config.Dir, "identity")
	raw, err := os.ReadFile(path)
	var record map[string]json.RawMessage
	if err != nil || json.Unmarshal(raw, &record) != nil {
		return // the file is missing or torn
	}
	var inodes []uint64
	for _, d := range config.Disks {
		info, err := os.Stat(d.Path)
		if err != nil {
			return
		}
		inodes = append(inodes, info.Sys().(*syscall.Stat_t).Ino)
	}
	record["images"], err = json.Marshal(inodes)
	must(t, err)
	raw, err = json.Marshal(record)
	must(t, err)
	must(t, os.WriteFile(path, raw, 0o600))
}
