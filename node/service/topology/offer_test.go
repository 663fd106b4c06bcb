package topology_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// setMTUs gives tap0 an MTU on each host, from a on.
func setMTUs(s *agenttest.Site, mtus ...int) {
	for i, mtu := range mtus {
		link := specs.Link{Path: []specs.Interface{{Name: "tap0", MTU: mtu}}}
		s.Agent(string(rune('a' + i))).Peers.SetOffer(specs.Offer{Links: map[string]specs.Link{"tap0": link}})
	}
	time.Sleep(10 * time.Second)
}

func specOnTap() specs.Spec {
	spec := agenttest.Spec("nas", specs.ProtectRestart)
	spec.NICs = []specs.NIC{{Type: specs.NICTap, Tap: "tap0"}}
	return spec
}

func TestSmallerMTUIsNoProtectionButNoObstacleToAFailover(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		const command = "on node b, run `ip link set dev tap0 mtu 9000`"
		setMTUs(s, 9000, 1500)
		created, err := s.A.Creator.Create(t.Context(), specOnTap(), false)
		s.Must(err)
		if !strings.Contains(strings.Join(created.Warnings, "\n"), command) {
			t.Errorf("the creation warns of %q", created.Warnings)
		}
		s.Must(s.A.Do("nas", api.Start))

		for _, mtus := range [][]int{{9000, 1500}, {9000, 9000}, {1500, 1500}, {9000, 1500}} {
			setMTUs(s, mtus...)
			time.Sleep(time.Minute)
			v, isSmaller := s.A.Show("nas"), mtus[1] < 9000
			hasAlarm := slices.ContainsFunc(s.A.Alarms.List(), func(a api.Alarm) bool { return a.Kind == "peer-lacks" })
			if (v.Covered() == specs.ProtectNone) != isSmaller || strings.Contains(v.Replica.Lacks, command) != isSmaller || hasAlarm != isSmaller {
				t.Errorf("with the MTUs %v, the guest has protection %s, lacks %q, and the alarm is %v", mtus, v.Covered(), v.Replica.Lacks, hasAlarm)
			}
		}

		_, err = s.A.Client.Migrate(t.Context(), "nas", api.MigrationOptions{}, agenttest.IgnoreProgress)
		if err == nil || !strings.Contains(err.Error(), command) {
			t.Errorf("the migration returns %v", err)
		}

		s.Inject(agenttest.PowerCut, "a")
		time.Sleep(10 * time.Second)
		s.WantExecution(created.UUID, vmtest.Execution{Host: "b", Boot: 2})
	})
}

func TestGuestNeedsTheMTUOfItsStartUntilItIsStopped(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		wantAlarm := func(node string, want bool) {
			t.Helper()
			time.Sleep(time.Minute)
			alarms := s.Agent(node).Alarms.List()
			hasAlarm := slices.ContainsFunc(alarms, func(a api.Alarm) bool {
				return strings.Contains(a.Text, "where it runs") && strings.Contains(a.Text, "on node "+node+", run `ip link set dev tap0 mtu 9000`")
			})
			if hasAlarm != want {
				t.Fatalf("the alarms of %s are %v", node, alarms)
			}
		}
		setMTUs(s, 9000, 9000)
		s.A.MustRun(specOnTap())
		wantAlarm("a", false)

		setMTUs(s, 1500, 9000)
		wantAlarm("a", true)
		setMTUs(s, 9000, 1500)
		wantAlarm("a", false)

		s.Inject(agenttest.PowerCut, "a")
		wantAlarm("b", true)

		s.Must(s.B.Do("nas", api.Kill))
		s.Must(s.B.Do("nas", api.Start))
		wantAlarm("b", false)
	})
}

func TestReplicaPrefersAHostWithTheSameMTU(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		reprotectAfter := s.A.Peers.Members.Roster().ReprotectAfter
		setMTUs(s, 9000, 1500, 9000)
		id := s.A.MustRun(specOnTap())
		wantPartner := func(want string) {
			t.Helper()
			if partner := s.A.Peers.PartnerOf(id); partner != want {
				t.Fatalf("the replica is on %q, want %s", partner, want)
			}
		}
		wantPartner("c")

		setMTUs(s, 9000, 9000, 1500)
		time.Sleep(reprotectAfter + time.Minute)
		wantPartner("b")

		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(reprotectAfter + time.Minute)
		wantPartner("c")
	})
}
