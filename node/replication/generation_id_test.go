package replication

import (
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/node/replication/replica"
	"vmctl/vm/specs"
)

func TestResumesThatRewriteThePast(t *testing.T) {
	for name, test := range map[string]struct {
		level                                     string
		isSwitchover, isBuffered, rollsBack, want bool
	}{
		"resume failover":               {level: specs.ProtectResume, rollsBack: true, want: true},
		"resume failover of idle disks": {level: specs.ProtectResume, want: true},
		"resume migration":              {level: specs.ProtectResume, isSwitchover: true},
		"ft failover":                   {level: specs.ProtectFT, isBuffered: true, rollsBack: true},
		"ft failover without a buffer":  {level: specs.ProtectFT, want: true},
		"unprotected migration":         {level: specs.ProtectNone},
	} {
		failover := ha.TakeOver{HasAllWrites: true, SourceInSync: test.isSwitchover}
		got := resumeRewritesPast(specs.Protection{Level: test.level}, failover, replica.Checkpoint{OutputBuffered: test.isBuffered}, test.rollsBack)
		if got != test.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}

func newWithGenerationID(t *testing.T) (_ *testSecondary, id string) {
	t.Helper()
	s := newWithReplica(t)
	if err := s.guest.OverruleRecord(func(r *records.Guest) { r.Spec.GenerationID = new(true) }); err != nil {
		t.Fatal(err)
	}
	return s, s.guest.State().Record().GenerationID()
}

func TestForcedPromotionRenewsTheGenerationID(t *testing.T) {
	s, before := newWithGenerationID(t)
	failover := ha.TakeOver{Guest: ha.GuestID(s.guest.ID), Epoch: 5}
	s.guest.SetOwner(ha.NodeID(s.guest.NodeName()), failover.Epoch)
	s.guest.TakeOver(failover)
	if _, err := s.Promote(t.Context(), failover, StayStopped); err != nil {
		t.Fatal(err)
	}
	if s.guest.State().Record().GenerationID() == before {
		t.Error("the ID is unchanged")
	}
}

func TestStandbyWaitsWithTheRightGenerationID(t *testing.T) {
	s, present := newWithGenerationID(t)
	fresh := s.Standby.wantedGeneration()
	if fresh.id == present || !fresh.suits(s.Standby.wantedGeneration()) {
		t.Errorf("for a failover: %+v", fresh)
	}

	s.Standby.switchoverAnnouncedAt.Store(new(time.Now()))
	if wanted := s.Standby.wantedGeneration(); wanted.id != present || fresh.suits(wanted) {
		t.Errorf("for a switchover: %+v", wanted)
	}

	s.Standby.qemu = &standbyQEMU{generation: fresh}
	defer s.Standby.markPromoted()
	s.guest.SetOwner(ha.NodeID(s.guest.NodeName()), 5)
	err := s.renewGenerationIDIf(true)
	if got := s.guest.State().Record().GenerationID(); err != nil || got != fresh.id {
		t.Errorf("a failover cannot use the standby: %s, %v", got, err)
	}
}
