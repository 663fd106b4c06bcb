package gates_test

import (
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// captureScene has the running guest web on host a.
type captureScene struct {
	id     string
	agent  *vmtest.GuestAgent // nil if the guest has none
	flags  string             // for the command
	output string             // all that the user is told
}

func newCaptureScene(s *agenttest.Site, level string, agent *vmtest.GuestAgent) *captureScene {
	s.A.QEMU.GuestAgent, s.B.QEMU.GuestAgent = agent, agent
	spec := agenttest.Spec("web", level)
	spec.GuestAgent = new(true)
	scene := &captureScene{id: s.A.MustRun(spec), agent: agent}
	time.Sleep(5 * time.Second)
	return scene
}

func (c *captureScene) run(s *agenttest.Site, command string) error {
	result := clitest.Run(s.A, command+c.flags)
	c.output = result.Output()
	return result.Err()
}

func captureBy(command string) func(*agenttest.Site, *captureScene) error {
	return func(s *agenttest.Site, scene *captureScene) error { return scene.run(s, command) }
}

func (c *captureScene) backUp(s *agenttest.Site, flags string) error {
	clitest.MustRun(s.A, "vmctl backup target add nas dir:"+s.T.TempDir())
	return c.run(s, "vmctl backup run web "+flags)
}

func captureBySchedule(s *agenttest.Site, scene *captureScene) error {
	err := scene.backUp(s, "--schedule "+time.Now().Add(time.Minute).Format("15:04"))
	if err != nil {
		return err
	}

	time.Sleep(2 * time.Minute)
	owner := s.A
	if len(s.B.QEMU.Executing()) > 0 {
		owner = s.B
	}
	if len(owner.Logged("backup-made")) == 0 {
		return errors.New("the schedule has made no backup")
	}
	scene.output = strings.Join(owner.Logged("backup-not-quiesced"), "\n")
	return nil
}

func TestCapturingDisks(t *testing.T) {
	const takes = "node/service/snapshots.Service."

	insisting := captureGuard("the user insists", specs.ProtectNone, &vmtest.GuestAgent{FailsFreeze: true}, captureOutcome{fails: true}, " --quiesce")
	insisting.except = map[string]string{"clone": "it has no such flag", "export": "it has no such flag", "schedule": "it always continues"}
	declining := captureGuard("the user declines", specs.ProtectResume, &vmtest.GuestAgent{}, captureOutcome{}, " --quiesce=false")
	declining.except = map[string]string{"clone": "it has no such flag", "export": "it has no such flag"}
	unattended := captureGuard("a schedule insists", specs.ProtectNone, nil, captureOutcome{warns: "qemu-guest-agent"}, " --quiesce")
	unattended.except = map[string]string{}
	for _, way := range []string{"snapshot", "snapshot of disks", "backup", "clone", "export"} {
		unattended.except[way] = "a user waits for it"
	}

	const hasNoMemory, hasMemory = "it saves no memory", "it saves the memory"
	pausedWithMemory := whilePaused(captureGuard("paused", specs.ProtectNone, &vmtest.GuestAgent{}, captureOutcome{warns: "only in the memory"}, ""))
	pausedWithMemory.except = map[string]string{"snapshot of disks": hasNoMemory, "clone": hasNoMemory}
	pausedWithoutMemory := whilePaused(captureGuard("paused, without memory", specs.ProtectNone, &vmtest.GuestAgent{}, captureOutcome{fails: true}, ""))
	pausedWithoutMemory.except = map[string]string{"snapshot": hasMemory, "backup": hasMemory, "export": hasMemory, "schedule": hasMemory}
	pausedOnSchedule := whilePaused(captureGuard("paused, on a schedule without memory", specs.ProtectNone, &vmtest.GuestAgent{},
		captureOutcome{warns: "paused"}, " --no-memory"))
	pausedOnSchedule.except = unattended.except

	gate[*captureScene]{
		primitives: []string{
			"ActivateAtomically", "captureLive", "CaptureLive", "OpenCheckpointView", "SnapshotReplica", "TakeSnapshot", "TakeRecoveryPoint",
			"WithCapture",
		},
		ways: []way[*captureScene]{
			{
				name: "snapshot", take: captureBy("vmctl snapshot create web"),
				callers: []string{
					"node/cli.snapshotCreate", "node/api.Backend.takeSnapshot", takes + "captureInStep",
					"node/replication.SnapshotCapturer.CaptureLive", "node/replication.SnapshotCapturer.captureLive",
				},
			},
			{name: "snapshot of disks", take: captureBy("vmctl snapshot create web --no-memory")},
			{
				name: "backup", take: func(s *agenttest.Site, scene *captureScene) error { return scene.backUp(s, "") },
				callers: []string{"node/service/backup.Runner.takeLocal", "node/service/backup.Runner.snapshotReplica", takes + "storeReplicaView"},
			},
			{name: "schedule", take: captureBySchedule},
			{name: "clone", take: captureBy("vmctl vm clone web copy"), callers: []string{"node/service/snapshots.Cloner.cloneGuest"}},
			{
				name: "export", callers: []string{"node/service/transfer.Exporter.withCapture"},
				take: func(s *agenttest.Site, scene *captureScene) error {
					return scene.run(s, "vmctl export web "+filepath.Join(s.T.TempDir(), "web.vmctl"))
				},
			},
		},
		exempt: map[string]string{
			"node/service/dr.worker.keepFormerDisks": "the guest is stopped",
			"node/service/dr.worker.keepDisks":       "the guest is stopped",
			"node/service/dr.worker.sendPoint":       "a recovery point is crash-consistent, like a replica; see replication.IsFreezeDue",
		},
		guards: []guard[*captureScene]{
			captureGuard("guest agent", specs.ProtectRestart, &vmtest.GuestAgent{}, captureOutcome{freezes: 1}, ""),
			captureGuard("checkpoints", specs.ProtectResume, &vmtest.GuestAgent{}, captureOutcome{freezes: 1}, ""),
			captureGuard("no guest agent", specs.ProtectNone, nil, captureOutcome{}, ""),
			captureGuard("broken hook", specs.ProtectResume, &vmtest.GuestAgent{FailsFreeze: true}, captureOutcome{warns: "hook has failed"}, ""),
			captureGuard("blocked thaw", specs.ProtectNone, &vmtest.GuestAgent{Blocked: []string{"guest-fsfreeze-thaw"}}, captureOutcome{warns: "refuses"}, ""),
			captureGuard("Windows", specs.ProtectNone, &vmtest.GuestAgent{IsWindows: true, Version: "109.1.0"}, captureOutcome{freezes: 1}, ""),
			captureGuard("Windows as installed", specs.ProtectNone, &vmtest.GuestAgent{IsWindows: true, Version: "109.1.0", VSSOption: "1"},
				captureOutcome{freezes: 1}, ""),
			captureGuard("Windows set to full backups", specs.ProtectNone, &vmtest.GuestAgent{IsWindows: true, Version: "109.1.0", VSSOption: "0"},
				captureOutcome{freezes: 1, fullBackups: 1}, ""),
			captureGuard("old agent for Windows", specs.ProtectNone, &vmtest.GuestAgent{IsWindows: true, Version: "105.0.2"},
				captureOutcome{warns: "SQL Server"}, ""),
			insisting, declining, unattended, pausedWithMemory, pausedWithoutMemory, pausedOnSchedule,
			thawGuard("agent dies in the freeze", "a", func(s *agenttest.Site) { s.A.Restart() }),
			thawGuard("failover in the freeze", "b", func(s *agenttest.Site) { s.Inject(agenttest.PowerCut, "a") }),
		},
	}.run(t)
}

type captureOutcome struct {
	freezes, fullBackups int
	warns                string // a part of the warning; empty for none
	fails                bool
}

func captureGuard(name, level string, agent *vmtest.GuestAgent, want captureOutcome, flags string) guard[*captureScene] {
	return guard[*captureScene]{
		name: name,
		arrange: func(s *agenttest.Site) *captureScene {
			var fresh *vmtest.GuestAgent
			if agent != nil {
				fresh = new(*agent)
			}
			scene := newCaptureScene(s, level, fresh)
			scene.flags = flags
			return scene
		},
		judge: func(s *agenttest.Site, scene *captureScene, outcome error) {
			if (outcome != nil) != want.fails {
				s.T.Errorf("the outcome is %v", outcome)
			}
			if got := scene.agent; got != nil && (got.Freezes != want.freezes || got.FullBackups != want.fullBackups) {
				s.T.Errorf("%d freezes and %d full VSS backups, want %+v", got.Freezes, got.FullBackups, want)
			}
			if strings.Contains(scene.output, "without quiescing") != (want.warns != "") || !strings.Contains(scene.output, want.warns) {
				s.T.Errorf("want the warning %q, got %q", want.warns, scene.output)
			}
			if s.A.QEMU.HasFrozenFileSystems(scene.id) || len(s.A.Logged("guest-stays-frozen")) > 0 {
				s.T.Error("the guest stays frozen")
			}
		},
	}
}

// whilePaused pauses the guest of a guard.
func whilePaused(g guard[*captureScene]) guard[*captureScene] {
	arrange := g.arrange
	g.arrange = func(s *agenttest.Site) *captureScene {
		scene := arrange(s)
		clitest.MustRun(s.A, "vmctl vm pause web")
		return scene
	}
	return g
}

// thawGuard lets a fault strike a frozen guest, which then runs on host.
func thawGuard(name, host string, strike func(*agenttest.Site)) guard[*captureScene] {
	return guard[*captureScene]{
		name: name,
		arrange: func(s *agenttest.Site) *captureScene {
			scene := newCaptureScene(s, specs.ProtectResume, &vmtest.GuestAgent{FreezeTime: 5 * time.Second})
			go func() {
				for s.T.Context().Err() == nil && !s.A.QEMU.HasFrozenFileSystems(scene.id) {
					time.Sleep(time.Second)
				}
				time.Sleep(2 * time.Second) // for a checkpoint of the frozen guest
				strike(s)
			}()
			return scene
		},
		judge: func(s *agenttest.Site, scene *captureScene, _ error) {
			time.Sleep(15 * time.Second)
			s.WantExecution(scene.id, vmtest.Execution{Host: host, Boot: 1})
			survivor := s.Agent(host)
			if survivor.QEMU.HasFrozenFileSystems(scene.id) || len(survivor.Logged("guest-thawed")) != 1 {
				s.T.Errorf("the guest was not thawed once: %q", survivor.Logged("guest-thawed"))
			}
		},
	}
}
