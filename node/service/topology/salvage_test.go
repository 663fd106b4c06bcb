package topology_test

import (
	"os"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func touch(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	later := info.ModTime().Add(time.Second)
	return os.Chtimes(path, later, later)
}

func TestAcceptedDamageLeavesTheFormerOwnerItsDisks(t *testing.T) {
	for name, damage := range damages {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				replica := createWithReplica(t, s)
				s.Inject(agenttest.PowerCut, "a")
				time.Sleep(10 * time.Second)
				s.Must(damage(replica))

				_, err := s.B.Client.PromoteAcceptingLoss(t.Context(), "db", false, nil)
				s.B.WantRefusal(err, api.Conflict, "is damaged")
				_, err = s.B.Client.PromoteAcceptingLoss(t.Context(), "db", true, nil)
				s.Must(err)
				s.Start("a")
				time.Sleep(time.Minute)

				v := s.B.Show("db")
				kept, err := s.A.Guests.Get(v.UUID).Secondary.Diverged.List()
				s.Must(err)
				if v.Owner != "b" || !v.Redundancy.ReplicaCurrent || len(kept) != 1 || kept[0].ReplicaComplete {
					t.Fatalf("the owner is %s, with %+v, and a has kept %+v", v.Owner, v.Redundancy, kept)
				}
				if name != "grown" && kept[0].Bytes < int64(len(guestData))-4096 {
					t.Errorf("a has kept only %d bytes", kept[0].Bytes)
				}
			})
		})
	}
}

func TestAdviceRecoversAGuestWhoseReplicaWasTouched(t *testing.T) {
	for name, hosts := range map[string]int{"pair": 2, "three hosts": 3} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
				spec := agenttest.Spec("db", specs.ProtectRestart)
				spec.Disks = []specs.Disk{{Size: specs.MiB, Format: specs.FormatRaw}}
				id := s.A.MustCreate(spec)
				time.Sleep(time.Minute)
				before := s.A.Show("db")
				partner := s.B
				if before.Redundancy.Partner != "b" {
					partner = s.C
				}
				s.Inject(agenttest.PowerCut, "a")
				s.Must(touch(partner.Layout(id).DiskFile(specs.Disk{Name: before.Disks[0].Name}, true).Path))
				time.Sleep(time.Minute)

				v := partner.Show("db")
				if v.Owner != "a" || v.Promote == nil || !strings.HasSuffix(v.Promote.Command, "--accept-loss") || !strings.Contains(v.Promote.Cost, "modified") {
					t.Fatalf("the owner is %s, and the advice is %+v", v.Owner, v.Promote)
				}

				_, err := partner.Client.PromoteAcceptingLoss(t.Context(), "db", true, nil)
				s.Must(err)
				if owner := partner.Show("db").Owner; owner != before.Redundancy.Partner {
					t.Errorf("the owner is %s", owner)
				}
			})
		})
	}
}

func TestAdviceAfterARemovalKeepsADamagedReplica(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		replica := createWithReplica(t, s)
		s.Inject(agenttest.PowerCut, "a")
		s.Must(touch(replica))
		time.Sleep(time.Minute)

		advice := s.B.Power.AdviseRecovery(s.B.Guests.Get(s.B.Show("db").UUID))
		if strings.Contains(advice, "vm rm") {
			t.Errorf("the advice is: %s", advice)
		}
		_, err := s.B.Client.PromoteAcceptingLoss(t.Context(), "db", true, nil)
		s.Must(err)
		wantGuestData(t, s.B.Show("db").Disks[0].Path)
	})
}

func TestDamageDuringTheTakeoverCanBeAccepted(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		replica := createWithReplica(t, s)
		s.Inject(agenttest.PowerCut, "a")
		time.Sleep(10 * time.Second)
		s.OnStep(func(step agenttest.Step) *agenttest.Fault {
			if step.Host == "b" && strings.Contains(step.Subject, "ha.OwnershipClaim") {
				_ = touch(replica) // the refusal below shows it
			}
			return nil
		})
		_, err := s.B.Client.Act(t.Context(), "db", api.Start, 0)
		s.OnStep(nil)
		if err == nil || !strings.Contains(err.Error(), promoteDamaged) {
			t.Fatalf("the start returns %v", err)
		}

		_, err = s.B.Client.PromoteAcceptingLoss(t.Context(), "db", true, nil)
		s.Must(err)
		wantGuestData(t, s.B.Show("db").Disks[0].Path)
	})
}

// The copy has the same length and modification time, so that only the ledger's fingerprint reveals it.
func TestReplicaThatTheLedgerDistrustsIsNotPromotedSilently(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		replica := createWithReplica(t, s)
		s.Inject(agenttest.PowerCut, "a")
		info, err := os.Stat(replica)
		s.Must(err)
		s.Must(damages["replaced"](replica))
		s.Must(os.Chtimes(replica, info.ModTime(), info.ModTime()))
		s.Inject(agenttest.AgentKill, "b") // before it could look
		s.Inject(agenttest.PowerCut, "b")
		s.Start("b")
		time.Sleep(time.Minute)

		_, err = s.B.Client.Act(t.Context(), "db", api.Start, 0)
		if err == nil || !strings.Contains(api.AsError(err).Hint, promoteDamaged) {
			t.Errorf("the start returns %v", err)
		}
		_, err = s.B.Power.Promote(t.Context(), "db", true)
		s.B.WantRefusal(err, api.Conflict, "is damaged")
		_, err = s.B.Client.PromoteAcceptingLoss(t.Context(), "db", true, nil)
		s.Must(err)
	})
}
