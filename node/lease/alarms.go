package lease

import (
	"context"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/seat"
)

// alarmGrace is how long a pair that has just got its first guest may take to reach its third vote.
const alarmGrace = ha.Time(3 * time.Second)

// NodeAlarms returns the state of each alarm that the cores of a grown cluster raise about the node
// rather than a guest. An unreachable partner is not among them, because any member can be unreachable.
// Nor is the third vote of a pair for which isDissolved reports true.
func (d *Driver) NodeAlarms(ctx context.Context, isDissolved func(partner string, thirdVote ha.NodeID) bool) (alarms []ha.Alarm, err error) {
	err = d.withSeats(ctx, func() error {
		texts := map[ha.AlarmKind][]string{}
		for _, partner := range d.seats.Partners() {
			status, since := d.seats.Core(partner).StatusForGuest(""), d.activity(partner).activeSince
			for _, a := range status.Alarms {
				if (a.Kind == ha.AlarmWitnessLost || a.Kind == ha.AlarmTiebreakerPending) && isDissolved(string(partner), status.Cluster.Witness) {
					continue
				}
				if text := pairAlarmText(a.Kind, partner, status); since != 0 && d.now()-since > alarmGrace && !slices.Contains(texts[a.Kind], text) {
					texts[a.Kind] = append(texts[a.Kind], text)
				}
			}
		}
		for _, kind := range []ha.AlarmKind{ha.AlarmWitnessLost, ha.AlarmTiebreakerPending, ha.AlarmStorage, ha.AlarmClock} {
			alarms = append(alarms, ha.Alarm{Kind: kind, On: len(texts[kind]) > 0, Text: strings.Join(texts[kind], "; ")})
		}
		return nil
	})
	return alarms, err
}

func pairAlarmText(kind ha.AlarmKind, partner ha.NodeID, status ha.LeaseCoreStatus) string {
	vote := string(status.Cluster.Witness) + ", the witness for this node and " + string(partner) + ","
	switch kind {
	case ha.AlarmWitnessLost:
		return vote + " is unreachable"
	case ha.AlarmTiebreakerPending:
		return vote + " is not in force for every guest yet"
	case ha.AlarmStorage:
		return "the lease records cannot be stored"
	}
	return "the agent did not run in time, or the clock went back"
}

// WithCurrentAlarms calls raise for each lasting alarm, worded for the present. It does so on the
// state machine's goroutine, so that no alarm ends meanwhile.
func (d *Driver) WithCurrentAlarms(ctx context.Context, raise func(ha.Alarm)) error {
	return d.WithLeaseStateMachine(ctx, func(*ha.LeaseCore) {
		for _, partner := range d.engine.Partners() {
			for _, a := range d.engine.Core(partner).CurrentAlarms() {
				if alarm, ok := d.publicAlarm(a); ok {
					raise(alarm)
				}
			}
		}
	})
}

// publicAlarm returns a core's alarm as the agent sees it. In a grown cluster, ok is false for an alarm
// about a former seat, and for one about the node, which NodeAlarms reports for all cores together.
func (d *Driver) publicAlarm(a ha.Alarm) (_ ha.Alarm, ok bool) {
	ok = d.seats == nil || a.Guest != "" && d.isCurrent(seat.Of(a.Guest))
	a.Guest = uuidOf(a.Guest)
	return a, ok
}
