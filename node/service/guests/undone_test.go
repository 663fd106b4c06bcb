package guests_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// runProtected starts the guest "web" on host a, and waits until it could fail over.
func runProtected(s *agenttest.Site, isolation string) {
	spec := agenttest.Spec("web", specs.ProtectRestart)
	spec.Isolation = isolation
	s.A.MustRun(spec)
	time.Sleep(2 * time.Second)
}

// specAfterFailover returns the spec that host b has once it has had the time to take the guest over and to meet host a again.
func specAfterFailover(s *agenttest.Site) (_ specs.Spec, exists bool) {
	time.Sleep(20 * time.Second)
	s.Heal()
	time.Sleep(10 * time.Second)
	return s.Agent("b").Guests.LookupSpec("web")
}

// wantLockedOrRefused locks the guest on host a, and checks that a success outlasts the failover.
func wantLockedOrRefused(t *testing.T, s *agenttest.Site) {
	t.Helper()
	err := s.A.Set("web", "locked: true", false)

	spec, _ := specAfterFailover(s)
	if err == nil && !spec.Locked {
		t.Error("the change has succeeded, but the failover has undone it")
	}
}

// The end of the lease also ends QEMU, but the partner still takes the guest over.
func TestCutOffOwnerDoesNotConfirmAChangeAfterIsolationHasStoppedTheGuest(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		runProtected(s, specs.OnLeaseExpiryKill)

		s.Inject(agenttest.Isolation, "a")
		wantLockedOrRefused(t, s)
	})
}

func TestCutOffOwnerDoesNotConfirmAChangeAfterAnUnconfirmedKill(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		runProtected(s, specs.OnLeaseExpiryFreeze)

		s.Inject(agenttest.Isolation, "a")
		s.Must(s.A.Do("web", api.Kill))
		wantLockedOrRefused(t, s)
	})
}

// The first attempt stores the new level on this host, so the second finds a guest that seems to have no partner.
func TestCutOffOwnerDoesNotConfirmARepeatedEndOfProtection(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		runProtected(s, specs.OnLeaseExpiryFreeze)

		s.Inject(agenttest.Isolation, "a")
		s.A.WantRefusal(s.A.Set("web", "protection: {level: none}", false), api.Unreachable, "may be undone")
		err := s.A.Set("web", "protection: {level: none}", false)

		spec, _ := specAfterFailover(s)
		if err == nil && spec.Protection.Level != specs.ProtectNone {
			t.Error("the second attempt has succeeded, but the failover has undone it")
		}
	})
}

// changes each return whether a spec has the change.
var changes = map[string]func(*agenttest.Site) (isInForce func(specs.Spec) bool, _ error){
	"set": func(s *agenttest.Site) (func(specs.Spec) bool, error) {
		return func(spec specs.Spec) bool { return spec.Locked }, s.A.Set("web", "locked: true", false)
	},
	"rename": func(s *agenttest.Site) (func(specs.Spec) bool, error) {
		return func(spec specs.Spec) bool { return spec.Name == "shop" }, errorOf(s.A.Client.Rename(s.T.Context(), "web", "shop"))
	},
}

// The third vote renews the lease, and a guest that writes nothing gives no other reason to outdate its replica.
func TestChangeThatThePartnerMissesOutlastsTheOwner(t *testing.T) {
	for name, change := range changes {
		for _, hosts := range []int{2, 3} {
			t.Run(fmt.Sprint(name, hosts), func(t *testing.T) {
				agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
					id := s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
					time.Sleep(10 * time.Second)
					partner := s.A.Peers.PartnerOf(id)

					s.CutLink("a", partner)
					s.Refuse(cluster.ConnPurposeRecordSync) // a third host would pass the change on
					isInForce, err := change(s)
					s.Must(err)
					s.Inject(agenttest.PowerCut, "a")
					time.Sleep(10 * time.Second)
					s.Start("a")
					s.Heal()
					time.Sleep(20 * time.Second)

					if !isInForce(s.Agent(partner).Guests.Get(id).Spec()) {
						t.Error("the change has succeeded, but a failover has undone it")
					}
				})
			})
		}
	}
}

// Only the exchange of records fails, so nothing else would end the link to the replica.
func TestProtectionReturnsOnceThePartnerHasAMissedChange(t *testing.T) {
	for _, level := range []string{specs.ProtectRestart, specs.ProtectResume} {
		agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
			id := s.A.MustRun(agenttest.Spec("web", level))
			time.Sleep(2 * time.Second)

			s.Refuse(cluster.ConnPurposeRecordSync)
			s.Must(s.A.Set("web", "locked: true", false))
			time.Sleep(5 * time.Second)
			_, record := s.B.LeaseRecord(id)
			if !record.Outdated {
				t.Errorf("%s: the partner could take over without the change", level)
			}

			s.Heal()
			time.Sleep(15 * time.Second)
			s.Inject(agenttest.PowerCut, "a")
			time.Sleep(10 * time.Second)
			v := s.B.Show("web")
			if v.Owner != "b" || v.State != "running" || !s.B.Guests.Get(id).Spec().Locked {
				t.Errorf("%s: the guest is %s on %s", level, v.State, v.Owner)
			}
		})
	}
}

// A command on the partner can take a stopped guest over.
func TestChangeOfAStoppedGuestOutdatesAPartnerThatMissesIt(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.A.MustCreate(agenttest.Spec("web", specs.ProtectRestart))
		time.Sleep(10 * time.Second)

		s.CutLink("a", "b")
		time.Sleep(10 * time.Second)
		s.Must(s.A.Set("web", "locked: true", false))
		s.Inject(agenttest.PowerCut, "a")
		time.Sleep(10 * time.Second)
		s.B.WantRefusal(errorOf(s.B.Client.Act(t.Context(), "web", api.Start, 0)), api.Unreachable, "lacks acknowledged writes")
	})
}

// Neither host has a fencing device, so the replica cannot be outdated.
func TestChangeFailsWhileAPartnerThatMissesItCannotBeFenced(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		s := n.Site
		s.A.ConfigureCluster(func(c *ha.ClusterConfig) { c.Mode = ha.ModeFence })
		runProtected(s, specs.OnLeaseExpiryFreeze)
		s.A.MustRun(agenttest.Spec("stopped", specs.ProtectRestart))
		time.Sleep(2 * time.Second)
		s.Must(s.A.Do("stopped", api.Stop))

		s.CutLink("a", "b")
		s.A.WantRefusal(s.A.Set("stopped", "locked: true", false), api.Unreachable, "is not fenced for a stopped guest")
		s.A.WantRefusal(s.A.Set("web", "locked: true", false), api.Unreachable, "may be undone")
	})
}

func TestEventNamesTheSettingsThatAFailoverHasUndone(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		runProtected(s, specs.OnLeaseExpiryFreeze)

		s.Inject(agenttest.Isolation, "a")
		s.A.WantRefusal(errorOf(s.A.Client.Rename(t.Context(), "web", "shop")), api.Unreachable, "may be undone")
		specAfterFailover(s)

		undone := s.A.Logged("operation-undone")
		if len(undone) != 1 || !strings.HasSuffix(undone[0], "check these settings: name") {
			t.Errorf("the events say %q", undone)
		}
	})
}

func TestRestartedAgentRemembersThatAStopIsUnconfirmed(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		runProtected(s, specs.OnLeaseExpiryFreeze)

		s.Inject(agenttest.Isolation, "a")
		s.Must(s.A.Do("web", api.Kill))
		s.A.Restart()
		removal, err := s.A.Client.RemoveVM(t.Context(), "web", true)
		s.Must(err)

		if !strings.Contains(strings.Join(removal.Warnings, ""), "may start it again") {
			t.Errorf("the removal warns: %q", removal.Warnings)
		}
	})
}

func TestRemovalWarnsAfterAnUnconfirmedKill(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		runProtected(s, specs.OnLeaseExpiryFreeze)

		s.Inject(agenttest.Isolation, "a")
		s.Must(s.A.Do("web", api.Kill))
		removal, err := s.A.Client.RemoveVM(t.Context(), "web", true)
		s.Must(err)

		_, exists := specAfterFailover(s)
		if exists && len(removal.Warnings) == 0 {
			t.Error("the removal has succeeded without a warning, but the partner has kept the guest")
		}
	})
}

// A restore that followed such a removal would run beside the guest that the partner has taken over.
func TestRemovalThatAFailoverMayUndoNeedsForce(t *testing.T) {
	endProtection := func(s *agenttest.Site) {
		s.A.WantRefusal(s.A.Set("web", "protection: {level: none}", false), api.Unreachable, "may be undone")
	}
	restartAgent := func(s *agenttest.Site) {
		s.Inject(agenttest.AgentKill, "a")
		s.Start("a")
	}
	for name, afterKill := range map[string][]func(*agenttest.Site){
		"before the partner is missed": nil,
		"without protection":           {endProtection},
		"after a restart of the agent": {endProtection, restartAgent},
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 4, func(t *testing.T, s *agenttest.Site) {
				spec := agenttest.Spec("web", specs.ProtectRestart)
				spec.Protection.ReplicaOn = "b"
				id := s.A.MustRun(spec)
				time.Sleep(10 * time.Second)

				// The owner keeps etcd, while the partner and the witness take the guest over.
				for _, near := range []string{"a", "c"} {
					s.CutLink(near, "b")
					s.CutLink(near, "d")
				}
				s.Must(s.A.Do("web", api.Kill))
				for _, step := range afterKill {
					step(s)
				}
				s.A.WantRefusal(s.A.Client.Remove(t.Context(), "web", false), api.Unreachable, "node b")

				time.Sleep(10 * time.Second)
				execution, isExecuting := s.QEMU.Execution(id)
				if !isExecuting || execution.Host != "b" {
					t.Errorf("the partner has not taken the guest over: %+v", execution)
				}
			})
		})
	}
}

func TestGuestThatCannotFailOverIsRemovedWithoutItsPartner(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("web", specs.ProtectRestart)
		spec.Protection.ReplicaOn = "b"
		s.A.MustRun(spec)
		time.Sleep(10 * time.Second)

		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(10 * time.Second)
		s.Must(s.A.Set("web", "protection: {level: none}", false))
		s.Must(s.A.Do("web", api.Kill))
		s.Must(s.A.Client.Remove(t.Context(), "web", false))
	})
}
