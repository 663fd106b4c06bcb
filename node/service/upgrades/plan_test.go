package upgrades_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	_ "vmctl/node/nodetest"
	"vmctl/node/protocol"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// site is a cluster of version 1.0.0 whose guest runs on a.
type site struct {
	*agenttest.Site
	guestID string
}

func withSite(t *testing.T, hosts int, test func(*testing.T, site)) {
	agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
		time.Sleep(3 * time.Second)
		test(t, site{s, id})
	})
}

func (s site) start(options api.UpgradeOptions) error {
	options.SoakSeconds = 2
	options.ConfirmUnlocks = true
	_, err := s.A.Client.StartUpgrade(s.T.Context(), options, nil)
	return err
}

// follow lets the hosts work until the plan is as wanted. It fails if two hosts have the turn.
func (s site) follow(isWanted func(api.Upgrade) bool) (plan api.Upgrade) {
	s.T.Helper()
	s.Must(s.Await(10*time.Minute, func() (err error) {
		s.InstallAndReboot()
		plan, err = s.A.Client.Upgrade(s.T.Context())
		if err != nil {
			return err
		}

		inTurn := slices.DeleteFunc(slices.Clone(plan.Hosts), func(h api.HostUpgrade) bool { return !h.HasTurn })
		if len(inTurn) > 1 {
			s.T.Errorf("several hosts have the turn: %+v", inTurn)
		}
		if !isWanted(plan) {
			return fmt.Errorf("the plan is %+v", plan)
		}
		return nil
	}))
	return plan
}

func isIn(state string) func(api.Upgrade) bool {
	return func(plan api.Upgrade) bool { return plan.State == state }
}

func isTurnOfA(plan api.Upgrade) bool { return plan.Hosts[0].HasTurn }

func (s site) wantVersions(want ...string) {
	s.T.Helper()
	for i, n := range s.Agents {
		if n.Config.Version != want[i] {
			s.T.Errorf("%s has version %s, want %s", n.Node, n.Config.Version, want[i])
		}
	}
}

func TestSystemUpgradeKeepsTheGuestRunning(t *testing.T) {
	withSite(t, 3, func(t *testing.T, s site) {
		s.Must(s.start(api.UpgradeOptions{To: "1.0.1", System: true}))
		s.A.WantRefusal(s.start(api.UpgradeOptions{To: "1.0.2"}), api.Conflict, "has not ended")

		s.follow(isIn(api.UpgradeFinished))
		s.wantVersions("1.0.1", "1.0.1", "1.0.1")
		s.WantExecution(s.guestID, vmtest.Execution{Host: "a", Boot: 1})
		if reboots := strings.Count(s.Log(), " reboot "); reboots != 3 {
			t.Errorf("three hosts have rebooted %d times", reboots)
		}
	})
}

func TestFailedInstallationHaltsThePlan(t *testing.T) {
	withSite(t, 2, func(t *testing.T, s site) {
		s.A.InstallFailure = "dpkg was interrupted"
		s.Must(s.start(api.UpgradeOptions{To: "1.0.1"}))
		plan := s.follow(isIn(api.UpgradeHalted))
		time.Sleep(time.Minute)
		s.InstallAndReboot()
		s.wantVersions("1.0.0", "1.0.0")
		if !strings.Contains(plan.Reason, s.A.InstallFailure) || !slices.Contains(s.B.ActiveAlarmKinds(), "upgrade-halted") {
			t.Errorf("the reason is %q, and b has the alarms %q", plan.Reason, s.B.ActiveAlarmKinds())
		}

		s.A.InstallFailure = ""
		_, err := s.B.Client.ResumeUpgrade(t.Context())
		s.Must(err)
		s.follow(isIn(api.UpgradeFinished))
		s.wantVersions("1.0.1", "1.0.1")
	})
}

func TestPauseEndsTheTurnAndBeginsNoOther(t *testing.T) {
	withSite(t, 2, func(t *testing.T, s site) {
		s.Must(s.start(api.UpgradeOptions{To: "1.0.1"}))
		s.follow(isTurnOfA)
		_, err := s.B.Client.PauseUpgrade(t.Context(), api.UpgradePause{})
		s.Must(err)

		began := time.Now()
		plan := s.follow(func(api.Upgrade) bool { return time.Since(began) > time.Minute })
		s.wantVersions("1.0.1", "1.0.0")
		if isTurnOfA(plan) {
			t.Errorf("the pause has left a in its turn: %+v", plan)
		}
	})
}

func TestDroppedPlanEndsTheMaintenance(t *testing.T) {
	withSite(t, 2, func(t *testing.T, s site) {
		s.A.InstallFailure = "no space left on device"
		s.Must(s.start(api.UpgradeOptions{To: "1.0.1", System: true}))
		s.follow(isIn(api.UpgradeHalted))
		s.WantExecution(s.guestID, vmtest.Execution{Host: "b", Boot: 1})

		_, err := s.B.Client.PauseUpgrade(t.Context(), api.UpgradePause{Drop: true})
		s.Must(err)
		s.follow(func(plan api.Upgrade) bool { return !isTurnOfA(plan) })
		if s.A.Self.InMaintenance() {
			t.Error("a is still in maintenance")
		}
	})
}

func TestPlanNeedsEveryHost(t *testing.T) {
	withSite(t, 3, func(_ *testing.T, s site) {
		s.Inject(agenttest.PowerCut, "c")
		s.A.WantRefusal(s.start(api.UpgradeOptions{To: "1.0.1"}), api.Conflict, "node c does not answer")
	})
}

func TestUpgradeStrandsNeitherTheWitnessNorASite(t *testing.T) {
	withSite(t, 2, func(t *testing.T, s site) {
		s.A.WantRefusal(s.start(api.UpgradeOptions{To: "1.2.0"}), api.Conflict, "the witness w runs vmctl")

		s.A.Peer = s.B
		info := s.A.PeerInfo()
		info.SiteProtocols = map[string]protocol.Number{"hq": protocol.Oldest}
		s.A.SetPeerInfo(info)
		s.A.WantRefusal(s.start(api.UpgradeOptions{To: "1.1.0"}), api.Conflict, "site hq runs vmctl")
		s.Must(s.start(api.UpgradeOptions{To: "1.0.1"}))
	})
}
