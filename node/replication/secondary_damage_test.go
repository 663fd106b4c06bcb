package replication

import (
	"errors"
	"os"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/replication/checkpoint"
)

func TestDamagedReplicaOfARunningGuestIsNoCandidate(t *testing.T) {
	for name, c := range map[string]struct {
		isAgentOff bool
		damage     func(s *testSecondary) error
	}{
		"emptied":                        {false, func(s *testSecondary) error { return os.Truncate(s.replicaDisk("disk0"), 0) }},
		"emptied while the agent is off": {true, func(s *testSecondary) error { return os.Truncate(s.replicaDisk("disk0"), 0) }},
		"all files deleted while the agent is off": {true, func(s *testSecondary) error {
			return errors.Join(os.RemoveAll(s.guest.Layout.DisksDir()), os.RemoveAll(s.replicaDir()))
		}},
	} {
		t.Run(name, func(t *testing.T) {
			s, _ := newCompleteReplica(t)
			if c.isAgentOff {
				s.Close()
				s.opened = nil
			}
			must(t, c.damage(s))

			_, _ = s.open(t.Context()) // as the next agent does
			s.closeIfDamaged(t.Context())
			if s.candidate(t.Context()).Ready {
				t.Error("the replica is ready for a failover")
			}
		})
	}
}

func TestReplicaThatIsDamagedAfterTheClaimIsNotPromoted(t *testing.T) {
	s, _ := newCompleteReplica(t)
	must(t, os.Truncate(s.replicaDisk("disk0"), 4096))
	_, err := s.Promote(t.Context(), ha.TakeOver{Epoch: 2}, BootFromDisks)
	if !errors.Is(err, checkpoint.ErrImageModified) || s.local().Epoch != 0 {
		t.Errorf("the promotion returns %v, and leaves %+v", err, s.local())
	}
}

// newCompleteReplica is like newRestartReplica, after the replica's first resync and a restart of the agent.
func newCompleteReplica(t *testing.T) (*testSecondary, *checkpoint.Replica) {
	s, rep := newRestartReplica(t)
	must(t, rep.MarkDisksConsistent(time.Now()))
	s.Close()

	rep, err := s.open(t.Context())
	must(t, err)
	return s, rep
}
