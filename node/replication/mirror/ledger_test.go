package mirror

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/replication/ledger"
	"vmctl/store/bubbletest"
)

const ledgerDiskSize = 8 << 20

// pair is a test fixture in which both the owner and the peer have a ledger.
type pair struct {
	*replicationFixture
	ownerDir    string
	ownerLedger *ledger.Ledger // the owner's ledger
}

func openLedger(dir, boot string) *ledger.Ledger {
	return ledger.Open(ledger.Options{
		Dir: dir, ActivityLogFileName: "activity", Guest: "g", BootID: boot, Log: discardLogger(),
		ImagePath: func(disk string) string { return filepath.Join(dir, disk) },
	})
}

// newPair returns a pair that has completed its first resync.
func newPair(t *testing.T) *pair {
	p := &pair{replicationFixture: newRig(t, ledgerDiskSize, nil), ownerDir: t.TempDir()}
	p.stop()
	for _, name := range names { // the ledger only stats and flushes these files
		must(t, os.WriteFile(filepath.Join(p.ownerDir, name), nil, 0o600))
	}
	p.startPeer("boot")
	p.startGuest(nil)
	p.expectResync(2*ledgerDiskSize, "the replica is new")
	return p
}

func (p *pair) startPeer(boot string) {
	p.openIdentity(boot)
	p.receiver = NewReceiver(ReceiverOptions{Guest: "g", Epoch: 3, Disks: p.replicas, StateFile: p.identity, Ledger: openLedger(p.dir, boot)}, discardLogger())
}

// startGuest simulates a new agent and a new QEMU. Before the mirror jobs run, the guest writes the
// first byte of each chunk listed in early.
func (p *pair) startGuest(early []int64) {
	p.ownerLedger = openLedger(p.ownerDir, "boot")
	must(p.t, p.ownerLedger.RecordQEMUStart())
	p.opts.Ledger, p.opts.Outdated = p.ownerLedger, true
	p.serve()
	bitmaps := ledger.ChunksByDisk{"d0": {}, "d1": {}}
	for _, chunk := range early {
		p.live[0].set([]byte{0xee}, chunk*chunkSize)
		bitmaps.Add("d0", chunk*chunkSize, 1)
	}
	must(p.t, p.owner.BeforeMirrorJobsChange())
	must(p.t, p.owner.AfterMirrorJobsStart(bitmaps))
}

func (p *pair) stopGuest(clean bool) {
	p.stop()
	must(p.t, p.ownerLedger.RecordQEMUExit(clean))
}

func (p *pair) writeChunk(chunk int64) {
	must(p.t, p.write(0, bytes.Repeat([]byte{0xdd}, 512), chunk*chunkSize))
}

// expectResync attaches a link, and checks how much the resync compares and why.
func (p *pair) expectResync(want int64, reason string) {
	p.t.Helper()
	info, err := p.receiver.PrepareForStream()
	must(p.t, err)
	owner, peer := pipe()
	c := &connection{owner: owner, peer: &mutableStream{Conn: peer}, attachErr: make(chan error, 1), serveErr: make(chan error, 1)}
	p.last = c
	link, receiver := p.owner, p.receiver
	p.peerCalls.Go(func() { c.attachErr <- link.AttachStream(context.Background(), owner, info) })
	p.peerCalls.Go(func() { c.serveErr <- receiver.Serve(context.Background(), c.peer) })
	time.Sleep(2 * time.Second) // fake time, for the hole scan and the first generation
	s := expectPhase(p.replicationFixture, InSync)
	if s.Total != want || !strings.Contains(s.FullResyncReason, reason) {
		p.t.Errorf("the resync compared %d bytes, want %d; its reason is %q, want %q", s.Total, want, s.FullResyncReason, reason)
	}
	must(p.t, p.checkEqual())
}

func TestLedgerBoundsTheResync(t *testing.T) {
	for name, run := range map[string]func(*pair){
		"a clean restart compares the writes before the mirrors": func(p *pair) {
			p.writeChunk(1)
			p.stopGuest(true)
			p.startGuest([]int64{5, 70})
			p.expectResync(2*chunkSize, "")
		},
		"writes without a link outlive the guest": func(p *pair) {
			p.last.cut()
			p.writeChunk(9)
			p.stopGuest(true)
			p.startGuest(nil)
			p.expectResync(chunkSize, "")
		},
		"a power cut of the peer compares the unconfirmed writes": func(p *pair) {
			p.writeChunk(1)
			time.Sleep(generationInterval + time.Second)
			p.writeChunk(2)
			stored, err := os.ReadFile(filepath.Join(p.dir, "ledger"))
			must(p.t, err)
			p.last.cut()
			must(p.t, os.WriteFile(filepath.Join(p.dir, "ledger"), stored, 0o600))
			must(p.t, os.Remove(filepath.Join(p.dir, "identity")))
			_, err = p.replicas["d0"].WriteAt([]byte{0}, 2*chunkSize) // the page cache is lost
			must(p.t, err)
			p.startPeer("second boot")
			p.expectResync(chunkSize, "")
		},
		"a crash without an activity log compares everything": func(p *pair) {
			p.live[1].set([]byte{0xcc}, 0) // QEMU dies between its local write and the mirror write
			p.stopGuest(false)
			p.startGuest(nil)
			p.expectResync(2*ledgerDiskSize, "ledger is missing or was invalidated")
		},
		"a replica without its ledger is compared completely": func(p *pair) {
			p.stopGuest(true)
			must(p.t, os.Remove(filepath.Join(p.dir, "ledger")))
			p.startPeer("boot")
			p.startGuest(nil)
			p.expectResync(2*ledgerDiskSize, "the replica is new")
		},
		"a replaced image is compared alone": func(p *pair) {
			p.stopGuest(true)
			must(p.t, os.WriteFile(filepath.Join(p.ownerDir, "other"), nil, 0o600))
			must(p.t, os.Rename(filepath.Join(p.ownerDir, "other"), filepath.Join(p.ownerDir, "d1")))
			p.live[1].set([]byte{0xcc}, 0)
			p.startGuest(nil)
			p.expectResync(ledgerDiskSize, "disk d1 is in another file")
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				p := newPair(t)
				defer p.stop()
				run(p)
			})
		})
	}
}

// TestLinkBeforeAdoptionNeedsTheSameReplica checks that a ledger which lacks the previous agent's writes is not asked what
// a replica has lost in a power cut.
func TestLinkBeforeAdoptionNeedsTheSameReplica(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		p := newPair(t)
		defer p.stop()
		info, err := p.receiver.PrepareForStream()
		must(t, err)
		info.Replica, info.PrecedesAdoption = []byte("after a power cut"), true
		owner, peer := pipe()
		defer peer.Close()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := p.owner.AttachStream(ctx, owner, info); !errors.Is(err, ErrNotInSync) {
			t.Errorf("the link has ended with %v", err)
		}
	})
}
