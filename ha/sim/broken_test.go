//go:build !race

package sim

import (
	"strings"
	"testing"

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
		"agent enforces the deadline":                        {broken: InjectedProtocolViolations{NoGuard: true}, races: true, want: []string{splitBrain}},
		"witness loses its records in a restart":             {broken: InjectedProtocolViolations{ForgetfulVoter: true}, mode: ha.ModeWitness, races: true, want: []string{splitBrain, lostWrites, "stores epoch", "after epoch", "outdated"}},
		"guard and agent stopped together":                   {broken: InjectedProtocolViolations{GuardAndAgentStopped: true}, mode: ha.ModeWitness, mix: []FaultKind{StopGuard, PauseAgent, CutLink}, want: []string{splitBrain}},
		"guest runs before its guard after a suspension":     {broken: InjectedProtocolViolations{LateGuard: true}, mode: ha.ModeWitness, mix: []FaultKind{Suspend, CrashAgent, CutLink}, want: []string{splitBrain}},
		"voter's store loses writes":                         {broken: InjectedProtocolViolations{LossyStore: true}, mode: ha.ModeWitness, mix: []FaultKind{LossyStore, PowerOff, CutLink, Switchover}, want: []string{splitBrain, lostWrites, "after epoch", "now node-", "outdated", "checkpoint", "after the last fault"}},
		"clock jumps forward":                                {broken: InjectedProtocolViolations{JumpingClock: true}, mode: ha.ModeWitness, mix: []FaultKind{ClockJump, CutLink}, want: []string{splitBrain, "after epoch"}},
		"output released before its checkpoint is committed": {broken: InjectedProtocolViolations{EarlyOutput: true}, want: []string{"clients have seen"}},
		"incomplete checkpoint is committed":                 {broken: InjectedProtocolViolations{TornCheckpoint: true}, want: []string{"not complete"}},
		"disks are not rolled back":                          {broken: InjectedProtocolViolations{DisksNotRolledBack: true}, want: []string{"the disks of write"}},
		"checkpoint number is reused":                        {broken: InjectedProtocolViolations{ReusedCheckpointNumber: true}, want: []string{"reuses sequence number"}},
		"boot before the replica is outdated":                {broken: InjectedProtocolViolations{BootBeforeReplicaOutdated: true}, mix: []FaultKind{KillQEMU, PowerOff, CutLink, StopGuest}, want: []string{"invalidated checkpoint", lostWrites}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for seed := uint64(1); seed <= 2000; seed++ {
				opt := Options{Seed: seed, InjectedViolations: c.broken, Mode: c.mode, OnlyFailoverRaces: c.races, FaultKinds: c.mix}
				if _, err := Run(opt); err != nil {
					checkViolation(t, err.Error(), c.want)
					opt.InjectedViolations = InjectedProtocolViolations{}
					if _, err := Run(opt); err != nil && !c.broken.LossyStore && !c.broken.JumpingClock {
						t.Errorf("the schedule also fails with all assumptions intact: %v", err)
					}
					return
				}
			}
			t.Fatal("not detected in 2000 schedules")
		})
	}
}

func checkViolation(t *testing.T, text string, want []string) {
	for _, w := range want {
		if strings.Contains(text, w) {
			t.Log(strings.SplitN(text, "\n", 2)[0])
			return
		}
	}
	t.Errorf("%s: unexpected violation for this broken assumption, want one of %q", text, want)
}
