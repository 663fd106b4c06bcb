package status

import (
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/records"
)

// TestReplicaPromotionCost checks the description of what each kind of fallback loses.
func TestReplicaPromotionCost(t *testing.T) {
	now := time.Date(2026, 3, 4, 5, 6, 0, 0, time.Local)
	at := now.Add(-time.Minute)
	for _, c := range []struct {
		from     records.ReplicaRecoveryPoint
		outdated bool
		lastSeen time.Time
		want     string
	}{
		{
			records.ReplicaRecoveryPoint{To: api.FallbackCheckpoint, Time: at}, false, at.Add(400 * time.Millisecond),
			"as it was at 2026-03-04 05:05:00, 0.4 s before a became unreachable",
		},
		{records.ReplicaRecoveryPoint{To: api.FallbackCheckpoint, Time: at}, true, time.Time{}, "as it was at 2026-03-04 05:05:00, 1m0s ago"},
		{
			records.ReplicaRecoveryPoint{To: api.FallbackDisks, Time: at}, false, time.Time{},
			"as they were at 2026-03-04 05:05:00, 1m0s ago. What was in its memory is lost, and what it wrote after that",
		},
		{records.ReplicaRecoveryPoint{}, false, at, "as they were at 2026-03-04 05:05:00, 1m0s ago"},
		{records.ReplicaRecoveryPoint{}, true, time.Time{}, "when a was last reachable"},
		{records.ReplicaRecoveryPoint{To: api.FallbackDisks, Time: at, Unflushed: true}, false, time.Time{}, "up to a second before"},
		{records.ReplicaRecoveryPoint{To: api.FallbackNothing}, true, time.Time{}, "Expect damaged files"},
	} {
		if got := replicaPromotionCost("till", "a", c.from, c.outdated, c.lastSeen, now); !strings.Contains(got, c.want) {
			t.Errorf("%+v: %q does not contain %q", c.from, got, c.want)
		}
	}
}

// TestOwnerPromotionCost checks that "loses nothing" is unconditional only if the peer cannot have
// run the guest while this host was unreachable.
func TestOwnerPromotionCost(t *testing.T) {
	for _, frozen := range []bool{false, true} {
		for _, outdated := range []bool{false, true} {
			got := ownerPromotionCost("till", "b", frozen, outdated)
			if !strings.Contains(got, "loses nothing") || strings.Contains(got, "where it was frozen") != frozen ||
				strings.Contains(got, "unless it has run on b since") == outdated {
				t.Errorf("frozen %t, outdated %t: %s", frozen, outdated, got)
			}
		}
	}
}

// TestNeedsManualPromotion checks that promotion is offered only if the guest will not start
// automatically.
func TestNeedsManualPromotion(t *testing.T) {
	peer, witness := ha.AlarmStatus{Kind: ha.AlarmPeerLost}, ha.AlarmStatus{Kind: ha.AlarmWitnessLost}
	frozen, notTaken := ha.AlarmStatus{Kind: ha.AlarmLeaseExpired, Guest: "g"}, ha.AlarmStatus{Kind: ha.AlarmNotTakenOver, Guest: "g"}
	for name, c := range map[string]struct {
		alarms  []ha.AlarmStatus
		verdict ha.LeaseVerdict
		want    bool
	}{
		"all is well":                        {nil, ha.Leased, false},
		"frozen, nobody there":               {[]ha.AlarmStatus{frozen, peer, witness}, ha.WaitingForLease, true},
		"frozen, the witness answers":        {[]ha.AlarmStatus{frozen, peer}, ha.WaitingForLease, false},
		"owner and witness silent":           {[]ha.AlarmStatus{notTaken, peer, witness}, ha.NoWitness, true},
		"its replica lacks writes":           {[]ha.AlarmStatus{notTaken, peer}, ha.ReplicaOutdated, true},
		"the witness hears the owner":        {[]ha.AlarmStatus{notTaken, peer}, ha.WitnessRefuses, false},
		"a takeover is under way":            {[]ha.AlarmStatus{notTaken, peer}, ha.VerdictClaimingOwnership, false},
		"the owner is silent for a second":   {[]ha.AlarmStatus{peer, witness}, ha.NoWitness, false},
		"of another guest there is an alarm": {[]ha.AlarmStatus{{Kind: ha.AlarmNotTakenOver, Guest: "x"}, peer}, ha.NoWitness, false},
	} {
		core := ha.LeaseCoreStatus{
			Cluster: ha.ClusterConfig{Witness: "w"}, Alarms: c.alarms,
			Guests: []ha.GuestStatus{{GuestRecord: ha.GuestRecord{Guest: "g"}, Verdict: c.verdict}},
		}
		if got := needsManualPromotion(core, "g"); got != c.want {
			t.Errorf("%s: %t", name, got)
		}
	}
}

// TestIsolationWarning checks that a host is told to suspect its own network only if it reaches
// neither the peer nor the witness.
func TestIsolationWarning(t *testing.T) {
	peer, witness := ha.AlarmStatus{Kind: ha.AlarmPeerLost}, ha.AlarmStatus{Kind: ha.AlarmWitnessLost}
	for name, c := range map[string]struct {
		witness ha.NodeID
		alarms  []ha.AlarmStatus
		want    bool
	}{
		"nobody answers":      {"w", []ha.AlarmStatus{peer, witness}, true},
		"the witness answers": {"w", []ha.AlarmStatus{peer}, false},
		"there is no witness": {"", []ha.AlarmStatus{peer}, false},
	} {
		core := ha.LeaseCoreStatus{Cluster: ha.ClusterConfig{Witness: c.witness}, Alarms: c.alarms}
		if got := isolationWarning(core, "a", "b"); (got != "") != c.want {
			t.Errorf("%s: %q", name, got)
		}
	}
}

// TestCurrentReason checks that the reason for not failing over has current times, not those from
// when the owner was last reachable.
func TestCurrentReason(t *testing.T) {
	note := ha.DecisionExplanation{Verdict: ha.LeaseAlive, Reason: "a's lease was renewed by b 0.0 s ago"}
	core := ha.LeaseCoreStatus{Now: 20e9, PeerLastSeen: 8e9, FailureTimeout: 30.5e9}
	if got := currentReason(note, "a", core); got != "not taking over: a may run it until it has been unreachable for 30.5 s, and was last seen 12.0 s ago" {
		t.Error(got)
	}
	note.Verdict = ha.NoWitness
	if got := currentReason(note, "a", core); got != note.Reason {
		t.Error(got)
	}
}
