package service

import (
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/records"
)

// TestReplicaPromotionCost checks the description of what each kind of fallback loses.
func TestCostOfAPromotion(t *testing.T) {
	now := time.Date(2026, 3, 4, 5, 6, 0, 0, time.Local)
	at := now.Add(-time.Minute)
	for _, c := range []struct {
		from     records.Fallback
		outdated bool
		silent   time.Time
		says     string
	}{
		{records.Fallback{To: api.FallbackCheckpoint, Time: at}, false, at.Add(400 * time.Millisecond), "as it was at 2026-03-04 05:05:00, 0.4 s before a fell silent"},
		{records.Fallback{To: api.FallbackCheckpoint, Time: at}, true, time.Time{}, "as it was at 2026-03-04 05:05:00, 1m0s ago"},
		{records.Fallback{To: api.FallbackDisks, Time: at}, false, time.Time{}, "as they were at 2026-03-04 05:05:00, 1m0s ago. What was in its memory is lost, and what it wrote after that"},
		{records.Fallback{}, false, at, "as they were at 2026-03-04 05:05:00, 1m0s ago"},
		{records.Fallback{}, true, time.Time{}, "when a was heard last"},
		{records.Fallback{To: api.FallbackDisks, Time: at, Unflushed: true}, false, time.Time{}, "up to a second before"},
		{records.Fallback{To: api.FallbackNothing}, true, time.Time{}, "Expect damaged files"},
	} {
		if got := costOf("till", "a", c.from, c.outdated, c.silent, now); !strings.Contains(got, c.says) {
			t.Errorf("%+v: %q does not say %q", c.from, got, c.says)
		}
	}
}

// TestOwnerPromotionCost checks that "loses nothing" is unconditional only if the peer cannot have
// run the guest while this host was unreachable.
func TestCostOnItsOwnHost(t *testing.T) {
	for _, frozen := range []bool{false, true} {
		for _, outdated := range []bool{false, true} {
			got := ownCost("till", "b", frozen, outdated)
			if !strings.Contains(got, "loses nothing") || strings.Contains(got, "stands still") != frozen || strings.Contains(got, "unless it has run on b since") == outdated {
				t.Errorf("frozen %t, outdated %t: %s", frozen, outdated, got)
			}
		}
	}
}

// TestNeedsManualPromotion checks that promotion is offered only if the guest will not start
// automatically.
func TestByHand(t *testing.T) {
	peer, witness := ha.AlarmStatus{Kind: ha.AlarmPeer}, ha.AlarmStatus{Kind: ha.AlarmWitness}
	frozen, left := ha.AlarmStatus{Kind: ha.AlarmLeaseOut, Guest: "g"}, ha.AlarmStatus{Kind: ha.AlarmNotTaken, Guest: "g"}
	for name, c := range map[string]struct {
		alarms  []ha.AlarmStatus
		verdict ha.Verdict
		want    bool
	}{
		"all is well":                        {nil, ha.Leased, false},
		"frozen, nobody there":               {[]ha.AlarmStatus{frozen, peer, witness}, ha.Waiting, true},
		"frozen, the witness answers":        {[]ha.AlarmStatus{frozen, peer}, ha.Waiting, false},
		"owner and witness silent":           {[]ha.AlarmStatus{left, peer, witness}, ha.NoWitness, true},
		"its replica lacks writes":           {[]ha.AlarmStatus{left, peer}, ha.ReplicaOutdated, true},
		"the witness hears the owner":        {[]ha.AlarmStatus{left, peer}, ha.WitnessRefuses, false},
		"a takeover is under way":            {[]ha.AlarmStatus{left, peer}, ha.Claiming, false},
		"the owner is silent for a second":   {[]ha.AlarmStatus{peer, witness}, ha.NoWitness, false},
		"of another guest there is an alarm": {[]ha.AlarmStatus{{Kind: ha.AlarmNotTaken, Guest: "x"}, peer}, ha.NoWitness, false},
	} {
		core := ha.Status{Cluster: ha.Cluster{Witness: "w"}, Alarms: c.alarms, Guests: []ha.GuestStatus{{Record: ha.Record{Guest: "g"}, Verdict: c.verdict}}}
		if got := ByHand(core, "g"); got != c.want {
			t.Errorf("%s: %t", name, got)
		}
	}
}

// TestIsolationWarning checks that only a host that reaches no voter is told to suspect its own
// network.
func TestCutOff(t *testing.T) {
	peer, witness := ha.AlarmStatus{Kind: ha.AlarmPeer}, ha.AlarmStatus{Kind: ha.AlarmWitness}
	for name, c := range map[string]struct {
		witness ha.NodeID
		alarms  []ha.AlarmStatus
		want    bool
	}{
		"nobody answers":      {"w", []ha.AlarmStatus{peer, witness}, true},
		"the witness answers": {"w", []ha.AlarmStatus{peer}, false},
		"there is no witness": {"", []ha.AlarmStatus{peer}, false},
	} {
		core := ha.Status{Cluster: ha.Cluster{Witness: c.witness}, Alarms: c.alarms}
		if got := cutOff(core, "a", "b"); (got != "") != c.want {
			t.Errorf("%s: %q", name, got)
		}
	}
}
