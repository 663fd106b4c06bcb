package checkpoint

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"vmctl/snapshot/mirror"
	"vmctl/snapshot/wire"
)

// holdMarks is the first write-history marker used for states that a resync must preserve.
const holdMarks = 1 << 40

// resyncSteps returns a scenario in which a consistent replica receives resync writes in an order
// that the guest never produced, loses its link, and becomes consistent again.
func (g *teller) resyncSteps() []func() error {
	scribble := func(writes int) func() error { return func() error { return g.scribble(writes) } }
	return []func() error{
		g.link, g.fill, g.resync, scribble(2), g.whole, // the first resync has no consistent state to preserve
		g.agent, g.checkpoint, scribble(3),
		g.link, g.resync, scribble(4), g.zeroSome, g.flush, scribble(2),
		g.link, g.resync, scribble(3), g.whole, scribble(2),
		g.checkpoint, scribble(2),
		g.link, g.resync, scribble(4),
	}
}

func init() {
	endings["resync"] = func(*teller) error { return nil } // ends in the middle of a resync
	endings["resync, booted"] = func(g *teller) error {
		g.taking = true
		err := endings["boot"](g)
		g.taken = err == nil
		return err
	}
	endings["resync, resumed"] = endings["resume"]
}

// beginResync starts a resync and waits until the replica has processed the request.
func (g *teller) resync() error {
	if !g.kept && g.settled {
		g.hold = holdMarks + uint64(len(g.writeHistory.marks))
		g.writeHistory.mark(g.hold)
	}
	if err := g.disks.Send(mirror.KindHold, &mirror.Hold{Keep: true}); err != nil {
		return err
	}
	// An empty Zero frame is a barrier: its acknowledgement proves that the Hold was processed.
	err := g.frame(mirror.KindZero, func(id uint64) any { return &mirror.Zero{Disk: 0, ID: id, Offset: 0, Length: 0} })
	g.kept = err == nil && g.hold != 0
	return err
}

// finishResync completes the resync.
func (g *teller) whole() error {
	g.settling = true
	if err := g.disks.Send(mirror.KindWhole, &mirror.Whole{ID: 1}); err != nil {
		return err
	}
	kind, body, err := g.disks.Receive()
	if err == nil && kind != mirror.KindWhole {
		err = fmt.Errorf("the replica says %q", body)
	}
	var m mirror.Whole
	if err = errors.Join(err, wire.Decode(body, &m)); err != nil {
		return err
	}
	g.hold, g.kept, g.settling, g.settled = 0, false, false, true
	g.writeHistory.promise(0)
	return nil
}

// zeroSome punches a hole that spans more than one undo record.
func (g *teller) zeroSome() error { return g.zero(g.writeHistory.begin("d0", 3, 100, true)) }

// rebindIdentity updates the identity file of a copied replica with the inodes of the copied
// images.
func sameImages(t testing.TB, config ReplicaConfig) {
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
