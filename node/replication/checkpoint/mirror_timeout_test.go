package checkpoint

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/replication/mirror"
	"vmctl/store/shmtest"
	"vmctl/vm"
	"vmctl/vm/memory"
	"vmctl/vm/qmp"
	"vmctl/vm/qmp/qmptest"
)

// orphanedGuest is a QEMU whose agent goes down. The guest appears to be paused by the user.
type orphanedGuest struct {
	qmptest.RealQEMU
	t      *testing.T
	dir    string
	image  string
	config ProtectorConfig
	peer   *Replica
}

// shortReconnectQEMU makes QEMU wait only one second for an agent that is down.
type shortReconnectQEMU struct{ qmptest.RealQEMU }

func (h shortReconnectQEMU) Execute(ctx context.Context, command string, args, reply any) error {
	if command == "blockdev-add" {
		args.(map[string]any)["reconnect-delay"] = 1
	}
	return h.RealQEMU.Execute(ctx, command, args, reply)
}

func (g *orphanedGuest) QueryStatus(context.Context) (string, error)                { return "paused", nil }
func (g *orphanedGuest) StopCPUs(context.Context) error                             { return nil }
func (g *orphanedGuest) ResumeCPUs(context.Context) error                           { return nil }
func (g *orphanedGuest) SaveDevices(context.Context) ([]byte, error)                { return []byte("devices"), nil }
func (g *orphanedGuest) AnnouncePause(context.Context, uint64, time.Duration) error { return nil }
func (g *orphanedGuest) EndPause(context.Context, uint64) (bool, error)             { return false, nil }
func (g *orphanedGuest) WithRunStateLock(ctx context.Context, f func(context.Context) error) error {
	return f(ctx)
}

const orphanedDiskSize = 8 << 20

func newOrphanedGuest(t *testing.T) *orphanedGuest {
	t.Helper()
	dir := shmtest.TempDir(t)
	g := &orphanedGuest{t: t, dir: dir, image: filepath.Join(dir, "disk.raw")}
	must(t, os.WriteFile(g.image, nil, 0o600))
	must(t, os.Truncate(g.image, orphanedDiskSize))
	ram, err := memory.CreateImage(filepath.Join(dir, "ram"), testRAMSize)
	must(t, errors.Join(err, ram.Close()))
	g.RealQEMU = qmptest.StartRealQEMU(t, dir, g.image)
	g.config = mirrorConfig(shortReconnectQEMU{g.RealQEMU}, dir, orphanedDiskSize)
	g.peer, err = OpenReplica(t.Context(), ReplicaConfig{
		UUID:   "g",
		Epoch:  1,
		Dir:    filepath.Join(dir, "replica"),
		RAMDir: filepath.Join(dir, "replica-ram"),
		Disks:  []DiskImage{{Name: "disk", Path: filepath.Join(dir, "replica.raw"), Size: orphanedDiskSize}},
		MaxRAM: func() int64 { return testRAMSize },
		Log:    slog.New(slog.DiscardHandler),
	})
	must(t, err)
	t.Cleanup(func() { must(t, g.peer.Close()) })
	return g
}

// agent starts a new agent, with the replica outdated.
func (g *orphanedGuest) agent() *Protector {
	g.t.Helper()
	p, err := NewProtector(ProtectorConfig{
		UUID: "g", Epoch: 1, RAMPath: filepath.Join(g.dir, "ram"), RAMSize: testRAMSize, SequenceCounterPath: filepath.Join(g.dir, "counter"),
		Disks: g.config.Disks, Mirror: g.config.Mirror, MirrorTargetSocket: g.config.MirrorTargetSocket, NBDSocket: g.config.NBDSocket,
		Machine: g, Outdated: true, Replica: &fakeReplicaState{},
		Log: slog.New(slog.DiscardHandler), ackDeadline: 2 * time.Second,
		testPauseTimeout: time.Hour,
	})
	must(g.t, err)
	return p
}

// protect replicates the guest until the until function returns true or the link fails. It retries
// a link that failed only because the test machine was slow.
func (g *orphanedGuest) protect(p *Protector, until func() bool) error {
	g.t.Helper()
	for {
		if err := g.protectOnce(p, until); !errors.Is(err, mirror.ErrPeerTimeout) {
			return err
		}
	}
}

func (g *orphanedGuest) protectOnce(p *Protector, until func() bool) error {
	g.t.Helper()
	ctx, cancel := context.WithCancel(g.t.Context())
	defer cancel()
	result := make(chan error, 1)
	dial := func(serve func(context.Context, Stream) error) DialFunc {
		return func(context.Context) (Stream, mirror.ReplicaInfo, error) {
			peerInfo, err := g.peer.PrepareDiskHandshake()
			return connect(serve), peerInfo, err
		}
	}
	go func() {
		interval := func() time.Duration { return 50 * time.Millisecond }
		result <- p.ReplicateOverLink(ctx, dial(g.peer.ReceiveDiskWrites), dial(g.peer.ReceiveCheckpoints), interval)
	}()
	for deadline := time.Now().Add(30 * time.Second); !until(); {
		select {
		case err := <-result:
			return err
		case <-time.After(5 * time.Millisecond):
		}
		if time.Now().After(deadline) {
			g.t.Fatalf("timed out: disks %+v, checkpoint %+v", p.MirrorState(), p.LastCheckpoint())
		}
	}
	cancel()
	<-result
	return nil
}

func (g *orphanedGuest) committed() uint64 {
	g.t.Helper()
	status, err := g.peer.Status(g.t.Context())
	must(g.t, err)
	return status.Sequence
}

// observedOrphan is an orphanedGuest that passes QEMU's block job events on.
type observedOrphan struct{ *orphanedGuest }

func (g observedOrphan) IsKnownToRun() bool             { return false }
func (g observedOrphan) IsIdle() bool                   { return true }
func (g observedOrphan) BlockJobEvents() (uint64, bool) { return g.Client.BlockJobEvents(), true }

// TestFailedMirrorEndsCachedCheck checks that QEMU's events reveal a write that has bypassed the mirror by the
// end of the next pause, however recent the last query is.
func TestFailedMirrorEndsCachedCheck(t *testing.T) {
	g := newOrphanedGuest(t)
	p := g.agent()
	p.config.Machine = observedOrphan{g}
	must(t, p.StartDiskMirrors(t.Context()))
	must(t, p.checkMirrorsAfterPause(t.Context(), true))
	must(t, p.Close())
	g.RunQEMUIO(t, "write -P 2 64k 64k") // waits for the agent, then bypasses the mirror
	must(t, qmp.Stop(t.Context(), g.Client))
	p.mirrorCheck.at = time.Now()
	for range 2 {
		if err := p.checkMirrorsAfterPause(t.Context(), true); !errors.Is(err, vm.ErrMirrorJobFailed) {
			t.Errorf("the mirror has failed, but the check returned %v", err)
		}
	}
}

// TestNoCheckpointAfterMirrorTimeout guards against silent corruption. When the agent is down for
// too long, QEMU abandons the mirror and later writes reach only the local disk, although a new
// agent's link appears to be in sync. No checkpoint may be committed over such a mirror, and a
// restarted mirror must be resynced in full.
func TestNoCheckpointAfterMirrorTimeout(t *testing.T) {
	g := newOrphanedGuest(t)
	first := g.agent()
	must(t, first.StartDiskMirrors(t.Context()))
	must(t, g.protect(first, func() bool { return first.LastCheckpoint().Sequence != 0 }))
	g.RunQEMUIO(t, "write -P 1 0 1M")
	must(t, first.Close())
	before := g.committed()

	g.RunQEMUIO(t, "write -P 2 64k 64k") // waits for the agent, then bypasses the mirror
	if err := g.config.Mirror.Check(t.Context()); !errors.Is(err, vm.ErrMirrorJobFailed) {
		t.Errorf("the mirror timed out, but Check returned %v, want ErrMirror", err)
	}
	g.RunQEMUIO(t, "write -P 3 2M 64k")

	second := g.agent()
	defer func() { must(t, second.Close()) }()
	// The resync makes the disk and the replica equal, and then the guest writes again.
	wrote := false
	err := g.protect(second, func() bool {
		if second.MirrorState().Phase == mirror.InSync && !wrote {
			g.RunQEMUIO(t, "write -P 4 4M 64k")
			wrote = true
		}
		return g.committed() != before
	})
	if !errors.Is(err, vm.ErrMirrorJobFailed) || g.committed() != before {
		t.Errorf("after a mirror failure: checkpoint %d is committed (%d before), Protect returned %v", g.committed(), before, err)
	}

	must(t, second.StartDiskMirrors(t.Context()))
	g.RunQEMUIO(t, "write -P 5 5M 64k")
	began := before
	must(t, g.protect(second, func() bool {
		if began == before && g.committed() != before {
			g.RunQEMUIO(t, "write -P 6 6M 64k")
			began = g.committed() + 1
		}
		return began != before && g.committed() > began
	}))
	from, err := g.peer.Promote(t.Context(), 2)
	must(t, err)
	_, err = g.peer.ActivatePromotedCheckpoint(t.Context()) // rolls the disk back
	must(t, err)
	want, err := os.ReadFile(g.image)
	must(t, err)
	got, err := os.ReadFile(from.DiskPaths[0])
	must(t, err)
	if !bytes.Equal(want, got) {
		t.Error("after failover the disk differs from the guest's")
	}
}
