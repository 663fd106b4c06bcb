//go:build !race

package sim

import (
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
)

// TestBrokenWorlds violates one assumption of the protocol or the engine at a time, and requires
// the checks to detect it. Some cases are failures that the product does not claim to survive
// ("Known limits" in ha/DESIGN.md), and this test confirms those limits.
func TestBrokenWorlds(t *testing.T) {
	const splitBrain, lostWrites = " and on node-", "was acknowledged"
	for name, c := range map[string]struct {
		broken InjectedProtocolViolations
		mode   ha.TiebreakerMode
		races  bool
		mix    []FaultKind
		want   []string
	}{
		"agent enforces the deadline": {
			broken: InjectedProtocolViolations{NoGuard: true}, races: true, want: []string{splitBrain},
		},
		"witness loses its records in a restart": {
			broken: InjectedProtocolViolations{ForgetfulVoter: true}, mode: ha.ModeWitness, races: true,
			want: []string{splitBrain, lostWrites, "stores epoch", "after epoch", "outdated"},
		},
		"guard and agent stopped together": {
			broken: InjectedProtocolViolations{GuardAndAgentStopped: true}, mode: ha.ModeWitness, mix: []FaultKind{StopGuard, PauseAgent, CutLink},
			want: []string{splitBrain},
		},
		"guest runs before its guard after a suspension": {
			broken: InjectedProtocolViolations{LateGuard: true}, mode: ha.ModeWitness, mix: []FaultKind{Suspend, CrashAgent, CutLink},
			want: []string{splitBrain},
		},
		"voter's store loses writes": {
			broken: InjectedProtocolViolations{LossyStore: true}, mode: ha.ModeWitness, mix: []FaultKind{LossyStore, PowerOff, CutLink, Switchover},
			want: []string{splitBrain, lostWrites, "after epoch", "now node-", "outdated", "checkpoint", "after the last fault"},
		},
		"clock jumps forward": {
			broken: InjectedProtocolViolations{JumpingClock: true}, mode: ha.ModeWitness, mix: []FaultKind{ClockJump, CutLink},
			want: []string{splitBrain, "after epoch"},
		},
		"output released before its checkpoint is committed": {
			broken: InjectedProtocolViolations{EarlyOutput: true}, want: []string{"clients have seen"},
		},
		"incomplete checkpoint is committed": {
			broken: InjectedProtocolViolations{TornCheckpoint: true}, want: []string{"not complete"},
		},
		"disks are not rolled back": {
			broken: InjectedProtocolViolations{DisksNotRolledBack: true}, want: []string{"the disks of write"},
		},
		"checkpoint number is reused": {
			broken: InjectedProtocolViolations{ReusedCheckpointNumber: true}, want: []string{"reuses sequence number"},
		},
		"boot before the replica is outdated": {
			broken: InjectedProtocolViolations{BootBeforeReplicaOutdated: true}, mix: []FaultKind{KillQEMU, PowerOff, CutLink, StopGuest},
			want: []string{"invalidated checkpoint", lostWrites},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			requireViolation(t, Options{InjectedViolations: c.broken, Mode: c.mode, OnlyFailoverRaces: c.races, FaultKinds: c.mix}, c.want...)
		})
	}
}

// TestGatedBeforeCheckpoint shows why the agent must not report a closed gate before the standby has a checkpoint from
// under it: a fast failover would roll back output that left before the gate closed.
func TestGatedBeforeCheckpoint(t *testing.T) {
	broken := InjectedProtocolViolations{GatedBeforeCheckpoint: true}
	requireViolation(t, Options{InjectedViolations: broken, Mode: ha.ModeWitness, FastFailover: true, OnlyFailoverRaces: true}, "clients have seen")
}

// TestBrokenStorageRules does the same for the rules for failed disks and shared storage.
func TestBrokenStorageRules(t *testing.T) {
	for name, c := range map[string]struct {
		broken  InjectedProtocolViolations
		storage Storage
		mix     []FaultKind
		want    string
	}{
		"resync from the failed disk": {
			InjectedProtocolViolations{ResyncFromFailedDisk: true}, Replicated, nil, "copy of a failed disk",
		},
		"QEMU survives a stored switchover": {
			InjectedProtocolViolations{QEMUSurvivesSwitchover: true}, Replicated, []FaultKind{FailDisk, SlowStore, CrashAgent}, "split brain",
		},
		"no blocklisting": {
			InjectedProtocolViolations{NoStorageFence: true}, SharedRBD, []FaultKind{HangDisk, Isolate}, "late write",
		},
		"no fence": {
			InjectedProtocolViolations{NoStorageFence: true}, SharedDirectory, nil, "late write",
		},
		"release without drain": {
			InjectedProtocolViolations{ReleaseWithoutDrain: true}, SharedDirectory, nil, "late write",
		},
		"boot without drain": {
			InjectedProtocolViolations{BootWithoutDrain: true}, SharedDirectory, nil, "late write",
		},
		"blocklist request names no clients": {
			InjectedProtocolViolations{BlocklistUnnamedClients: true}, SharedRBD, nil, "on its current owner",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			options := Options{InjectedViolations: c.broken, Mode: ha.ModeWitness, ComponentFaults: true, Storage: c.storage, FaultKinds: c.mix}
			requireViolation(t, options, c.want)
		})
	}
}

// TestPeerInSyncDuringBoot shows why the peer must stay outdated until QEMU has opened the disk: an owner
// that stalls during the boot would be replaced, and then blocklist its successor. Random schedules
// rarely hit that moment.
func TestPeerInSyncDuringBoot(t *testing.T) {
	opt := sharedScript(SharedRBD,
		Fault{At: 5 * time.Second, Kind: KillQEMU},
		Fault{At: 5200 * time.Millisecond, Kind: Isolate, For: 8 * time.Second},
		Fault{At: 5200 * time.Millisecond, Kind: PauseAgent, For: 5 * time.Second})
	opt.InjectedViolations.InSyncDuringBoot = true
	requireViolation(t, opt, "on its current owner")
}

// TestPromotedFormerOwner confirms a known limit of shared directories. An operator promotes the former
// owner while the new owner is off. The new owner returns and boots the guest without a takeover.
func TestPromotedFormerOwner(t *testing.T) {
	opt := sharedScript(SharedDirectory,
		Fault{At: 5 * time.Second, Kind: Isolate, For: 30 * time.Second},
		Fault{At: 16 * time.Second, Kind: PowerOffAndPromote, Where: 1, For: 8 * time.Second})
	for opt.Seed = 1; opt.Seed <= 300; opt.Seed++ {
		if _, err := Run(opt); err != nil {
			checkViolation(t, err.Error(), []string{"late write"})
			return
		}
	}
	t.Fatal("no late write: remove the limit from ha/DESIGN.md")
}

func sharedScript(storage Storage, script ...Fault) Options {
	return Options{
		Guests:                 1,
		Mode:                   ha.ModeWitness,
		Length:                 30 * time.Second,
		NoBackgroundPacketLoss: true,
		ComponentFaults:        true,
		Storage:                storage,
		Script:                 script,
	}
}

// requireViolation tries seeds until one fails, which must pass without the injected violations.
func requireViolation(t *testing.T, opt Options, want ...string) {
	broken := opt.InjectedViolations
	for opt.Seed = 1; opt.Seed <= 2000; opt.Seed++ {
		if _, err := Run(opt); err != nil {
			checkViolation(t, err.Error(), want)
			opt.InjectedViolations = InjectedProtocolViolations{}
			if _, err := Run(opt); err != nil && !broken.LossyStore && !broken.JumpingClock {
				t.Errorf("the schedule also fails with all assumptions intact: %v", err)
			}
			return
		}
	}
	t.Fatal("not detected in 2000 schedules")
}

func checkViolation(t *testing.T, text string, want []string) {
	if !slices.ContainsFunc(want, func(w string) bool { return strings.Contains(text, w) }) {
		t.Errorf("%s: unexpected violation for this broken assumption, want one of %q", text, want)
	}
	t.Log(strings.SplitN(text, "\n", 2)[0])
}
