package gates_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// slowGuest is the guest web on host a, which does not shut down at once.
type slowGuest struct {
	id       string
	hasSaved *atomic.Bool
}

// runSlowGuest starts a guest that shuts down after savingTime, or never if that is 0. It cannot migrate live.
func runSlowGuest(s *agenttest.Site, savingTime time.Duration, usesDisks bool) slowGuest {
	g := slowGuest{id: s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart)), hasSaved: new(atomic.Bool)}
	time.Sleep(5 * time.Second)

	var askedAt atomic.Pointer[time.Time]
	s.A.QEMU.OnPowerButton = func() bool {
		askedAt.CompareAndSwap(nil, new(time.Now()))
		g.hasSaved.Store(savingTime > 0 && time.Since(*askedAt.Load()) >= savingTime)
		return g.hasSaved.Load()
	}
	if usesDisks {
		s.A.QEMU.DiskRequests = func() uint64 { return uint64(time.Now().Unix()) }
	}
	s.B.QEMU.OnLaunch = func() error {
		if s.A.QEMU.Running() > 0 {
			return errors.New("there is no memory for a standby")
		}
		return nil
	}
	return g
}

func wantNoKill(s *agenttest.Site) {
	s.T.Helper()
	if strings.Contains(s.Log(), "and was killed") || strings.Contains(s.Log(), "shuts down (terminated)") {
		s.T.Error("the guest was killed")
	}
}

// wantLeftRunning also checks that the guest would still fail over.
func wantLeftRunning(s *agenttest.Site, g slowGuest, outcome error) {
	if outcome == nil {
		s.T.Error("the command has reported success")
	}
	time.Sleep(10 * time.Second)
	wantNoKill(s)
	s.WantExecution(g.id, vmtest.Execution{Host: "a", Boot: 1})

	s.B.QEMU.OnLaunch = nil
	s.Inject(agenttest.PowerCut, "a")
	time.Sleep(15 * time.Second)
	s.WantExecution(g.id, vmtest.Execution{Host: "b", Boot: 2})
}

func typeOnA[Scene any](command string) func(*agenttest.Site, Scene) error {
	return func(s *agenttest.Site, _ Scene) error { return clitest.Run(s.A, command).Err() }
}

func applyToSlowGuest(flags, fields string) func(*agenttest.Site, slowGuest) error {
	return func(s *agenttest.Site, _ slowGuest) error {
		path := filepath.Join(s.T.TempDir(), "site.yaml")
		s.Must(os.WriteFile(path, []byte("kind: guest\nname: web\n"+fields), 0o600))
		return clitest.Run(s.A, "vmctl apply "+flags+" -f "+path).Err()
	}
}

func TestStoppingAGuest(t *testing.T) {
	const goesDown = "the host goes down anyway"
	withTheHost := map[string]string{"host shutdown": goesDown, "host shutdown without a partner": goesDown, "cluster shutdown": goesDown}

	gate[slowGuest]{
		primitives: []string{
			"Power.ShutDown", "power.ShutDown", "m.Shutdown", "guard.Terminate", "m.Kill", "Machine().Kill", "KillWithExitReason", "KillIfStopping",
			"node/service/guests:shutDown", "node/service/guests:kill", "node/service/dr:api.Kill", "node/service/dr:api.Stop", "node/apply:api.Stop",
		},
		guards: []guard[slowGuest]{
			{
				name:    "guest that is saving",
				arrange: func(s *agenttest.Site) slowGuest { return runSlowGuest(s, 80*time.Second, true) },
				judge: func(s *agenttest.Site, g slowGuest, outcome error) {
					wantNoKill(s)
					if outcome != nil || !g.hasSaved.Load() {
						s.T.Errorf("the guest has saved its data: %t; the outcome is %v", g.hasSaved.Load(), outcome)
					}
				},
			},
			{
				name:    "guest that ignores the request",
				arrange: func(s *agenttest.Site) slowGuest { return runSlowGuest(s, 0, false) },
				judge:   wantLeftRunning,
				except:  withTheHost,
			},
		},
		ways: []way[slowGuest]{
			{name: "vm stop", callers: []string{"node/service/guests.Power.stop", "node/service/guests.Power.shutDown"}, take: typeOnA[slowGuest]("vmctl vm stop web")},
			{name: "vm reboot", callers: []string{"node/service/guests.PendingChanges.stopForReboot"}, take: typeOnA[slowGuest]("vmctl vm reboot web")},
			{name: "API and console", take: func(s *agenttest.Site, g slowGuest) error {
				_, err := s.B.Client.Act(s.T.Context(), g.id, api.Stop, 0)
				return err
			}},
			{name: "apply", callers: []string{"node/apply.planner.planExistingGuest"}, take: applyToSlowGuest("", "state: stopped\n")},
			{name: "apply --restart", take: applyToSlowGuest("--restart", "cpus: 2\n")},
			{name: "drain or upgrade", callers: []string{"node/guest.Switchover.switchOverCold"}, take: typeOnA[slowGuest]("vmctl node maintenance on")},
			{name: "host shutdown", take: typeOnA[slowGuest]("vmctl node shutdown")},
			{
				name:    "host shutdown without a partner",
				callers: []string{"node/service/migration.Drainer.stopAfterFailedMove"},
				take: func(s *agenttest.Site, _ slowGuest) error {
					clitest.MustRun(s.B, "vmctl node maintenance on")
					_, err := s.A.Client.Shutdown(s.T.Context())
					return err
				},
			},
			{name: "cluster shutdown", callers: []string{"node/service/migration.Drainer.shutDownWithCluster"}, take: func(s *agenttest.Site, _ slowGuest) error {
				_, err := s.A.Client.ShutDownCluster(s.T.Context(), api.ClusterShutdownOptions{})
				return err
			}},
			{name: "dr move", callers: []string{"node/service/dr.worker.commitMove"}, take: func(s *agenttest.Site, _ slowGuest) error {
				s.AddSecondSite()
				_, err := s.A.DR().Enable(s.T.Context(), "web", api.DREnableOptions{})
				s.Must(err)
				time.Sleep(time.Minute)

				_, err = s.A.DR().Move(s.T.Context(), "web", api.DRMoveOptions{}, agenttest.IgnoreProgress)
				return err
			}},
		},
		exempt: map[string]string{
			"node/guest.Power.ShutDown":              "it is the gate",
			"vm.Machine.Shutdown":                    "it keeps the limits that the gate has decided",
			"node/service/guests.Power.kill":         "the operator has ordered the kill",
			"node/service/guests.Power.Act":          "the operator has ordered the kill",
			"node/service/guests.Power.actInStep":    "the operator has ordered the kill",
			"node/guest.KillIfStopping":              "its callers are listed",
			"node/service/guests.Power.awaitStarted": "the guest's start has failed",

			"node/service/guests.Remover.endShutdown":        "vm rm --force orders the kill",
			"node/service/guests.Remover.stopForRemoval":     "vm rm --force orders the kill",
			"node/service/migration.Drainer.powerOff":        "the time of the cluster's shutdown has run out",
			"node/guest.SnapshotRestorer.RestoreDifferences": "the restore replaces all that the guest could save",
			"node/service/dr.worker.followClaim":             "the other site has promoted the guest, which must not run twice",
			"node/guest.exitHandler.handlePanic":             "the guest's kernel has crashed",
			"node/guest.exitHandler.watchForHang":            "the operator has set a hang timeout, and the guest does not use its disks",
		},
	}.run(t)
}

func TestOnlyATimeoutThatWasTypedKillsAGuest(t *testing.T) {
	tests := map[string]struct {
		setting   string
		killAfter time.Duration
		usesDisks bool
		isKilled  bool
		took      time.Duration
	}{
		"idle":                   {took: time.Minute},
		"busy":                   {usesDisks: true, took: 11 * time.Minute},
		"busy with --timeout":    {killAfter: 20 * time.Second, usesDisks: true, isKilled: true, took: 20 * time.Second},
		"idle with stop timeout": {setting: "20s", isKilled: true, took: 20 * time.Second},
		"busy with stop timeout": {setting: "20s", usesDisks: true, isKilled: true, took: time.Hour + 20*time.Second},
	}
	for name, test := range tests {
		agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
			n.MustRun(agenttest.Spec("web", specs.ProtectNone))
			n.QEMU.OnPowerButton = func() bool { return false }
			if test.usesDisks {
				n.QEMU.DiskRequests = func() uint64 { return uint64(time.Now().Unix()) }
			}
			if test.setting != "" {
				clitest.MustRun(n, "vmctl vm set web --stop-timeout "+test.setting)
			}

			began := time.Now()
			_, err := n.Power.Act(t.Context(), "web", api.Stop, api.LifecycleOptions{Bound: test.killAfter})
			took := time.Since(began).Round(time.Second)
			if took != test.took || (n.QEMU.Running() == 0) != test.isKilled || (err == nil) != test.isKilled {
				t.Fatalf("%s: after %v, %d guests run: %v", name, took, n.QEMU.Running(), err)
			}
			if !test.isKilled {
				clitest.Follow(n, api.AsError(err).Hint, "vm kill")
			}
		})
	}
}
