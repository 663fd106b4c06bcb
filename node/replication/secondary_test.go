package replication

import (
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/vm"
)

// TestCandidateAfterHostReboot checks that a replica is ready after a reboot only if its disks were
// consistent and durable when the host went down. Its memory is lost, so the guest would be booted.
func TestCandidateAfterHostReboot(t *testing.T) {
	for _, level := range []string{vm.ProtectRestart, vm.ProtectResume} {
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
