package guests_test

import (
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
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

// The witness renews the lease, and a guest without local disks gives no reason to outdate its replica.
func TestChangeThatOnlyTheOwnerKnowsIsNotUndoneSilently(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		runProtected(s, specs.OnLeaseExpiryFreeze)

		s.CutLink("a", "b")
		s.Must(s.A.Set("web", "locked: true", false))
		s.Inject(agenttest.PowerCut, "a")
		time.Sleep(10 * time.Second)
		s.Start("a")

		spec, _ := specAfterFailover(s)
		events, err := s.A.Journal.EventsAfter(0)
		s.Must(err)
		isReported := slices.ContainsFunc(events, func(e api.Event) bool { return e.Kind == "operation-undone" })
		if !spec.Locked && !isReported {
			t.Error("the failover has undone the change, and no event says so")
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
