package replication

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/node/replication/replica"
	"vmctl/node/state/statetest"
	"vmctl/node/task"
	"vmctl/vm/memory"
	"vmctl/vm/specs"
)

// TestCandidateAfterHostReboot checks that a replica is ready after a reboot only if its disks were
// consistent and durable when the host went down. Its memory is lost, so the guest would be booted.
func TestCandidateAfterHostReboot(t *testing.T) {
	for _, level := range []string{specs.ProtectRestart, specs.ProtectResume} {
		for name, c := range map[string]struct{ rested, ready bool }{
			"rested":     {true, true},
			"written to": {false, false},
		} {
			s := newTestSecondary(t, "b")
			statetest.SetState(s.guest, func(g *statetest.StateFields) { g.Record.Spec.Protection.Level = level })
			s.put(func(p *records.LocalState) {
				*p = records.LocalState{Replica: true, Prepared: 1, BootID: "an earlier one", Disks: []records.DiskSize{{Name: "disk0", Size: 1 << 20}}}
			})
			rep, err := s.open(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			if c.rested {
				if err := rep.MarkDisksConsistent(time.Now()); err != nil {
					t.Fatal(err)
				}
			}
			got := s.candidate(t.Context())
			if got.Ready != c.ready || got.Epoch != 1 || !s.guest.State().ReplicaMemoryLost() {
				t.Errorf("%s, %s: %+v, memory lost: %t", level, name, got, s.guest.State().ReplicaMemoryLost())
			}
			s.Close()
		}
	}
}

// TestFirstCheckpointAfterHostReboot checks that the replica's memory counts as present as soon as
// a new checkpoint is acknowledged. A switchover can follow before the next poll of the replica,
// and would otherwise boot the guest.
func TestFirstCheckpointAfterHostReboot(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx, dir := t.Context(), t.TempDir()
	s := newTestSecondary(t, "b")
	statetest.SetState(s.guest, func(g *statetest.StateFields) {
		g.Record.Spec.Protection.Level, g.Record.Spec.Memory = specs.ProtectResume, 32<<20
	})
	s.put(func(p *records.LocalState) {
		*p = records.LocalState{Replica: true, Prepared: 1, BootID: "an earlier one"}
	})
	rep, err := s.open(ctx)
	must(err)
	defer s.Close()
	if s.candidate(ctx); !s.guest.State().ReplicaMemoryLost() {
		t.Fatal("the replica's memory is not lost after the reboot")
	}

	const pages = 64
	must(os.WriteFile(filepath.Join(dir, "ram"), make([]byte, pages*memory.PageSize), 0o600))
	image, err := memory.OpenImage(filepath.Join(dir, "ram"), pages*memory.PageSize)
	must(err)
	defer image.Close()
	copier, err := memory.NewCopier(image, memory.NewAlwaysDirtyLog(pages))
	must(err)
	defer copier.Close()
	counter, err := replica.OpenSequenceCounter(filepath.Join(dir, "counter"))
	must(err)
	sender, err := replica.NewSender(replica.SenderConfig{Epoch: 1, SpecHash: []byte("spec"), RAMCopier: copier, Sequencer: counter})
	must(err)
	near, far := net.Pipe()
	defer task.Start(ctx, func(ctx context.Context) { _ = rep.ReceiveCheckpoints(ctx, wire.NewConn(far, wire.Options{})) })()
	defer sender.Close()
	_, err = sender.Attach(ctx, wire.NewConn(near, wire.Options{}))
	must(err)
	sequence, err := sender.NextSequence()
	must(err)
	copier.CollectDirtyWhilePaused()
	_, err = copier.FillBuffer(ctx, pages*memory.PageSize, 1)
	must(err)
	_, err = sender.SendCheckpoint(ctx, replica.OutgoingCheckpoint{Sequence: sequence, DeviceState: []byte("devices"), RunState: "running"})
	must(err)
	if s.guest.State().ReplicaMemoryLost() {
		t.Error("the replica's memory still counts as lost after a new checkpoint")
	}
}
