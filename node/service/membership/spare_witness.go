package membership

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/task"
)

const (
	// alarmSpareWitness is active while the witness of three or more hosts is unreachable. No lease core notices that, because
	// the hosts cast each other's third votes. Unlike ha.AlarmWitnessLost, it keeps no guest from migrating.
	alarmSpareWitness = "spare-witness-lost"
	// spareWitnessPatience spans two sweeps, which are the only contact with a witness that no pair uses.
	spareWitnessPatience = 2*sweepInterval + voterPatience
)

// watchSpareWitness updates alarmSpareWitness until ctx is done.
func (t *ThirdVotes) watchSpareWitness(ctx context.Context) {
	watched, since := "", time.Now()
	task.Every(ctx, voterPatience, func() {
		record, _ := t.Peers.Members.MembershipAndTLSIdentity()
		spare := ""
		if record.Roster.IsActive() && len(record.Roster.Members) > 2 {
			spare = record.Roster.Witness
		}
		if spare != watched {
			watched, since = spare, time.Now()
		}

		silence, _ := t.witnessSilence()
		isRaised := slices.ContainsFunc(t.Alarms.List(), func(a api.Alarm) bool { return a.Kind == alarmSpareWitness })
		if !isRaised { // an alarm from before the agent's restart lasts until the witness answers
			silence = min(silence, time.Since(since))
		}

		witness, isKnown := record.Witness(ha.NodeID(spare))
		text := fmt.Sprintf("the witness %s at %s is unreachable, so it could not vote while a host is off", witness.Name, witness.Addr)
		t.Alarms.RaiseOrClear(alarmSpareWitness, "", isKnown && silence > spareWitnessPatience, text)
	})
}
