package cluster

import (
	"testing"

	"vmctl/node/records"
	"vmctl/vm"
)

// TestFastFailoverSettingSurvivesOlderOwner checks that only a node that knows the setting can turn it off.
func TestFastFailoverSettingSurvivesOlderOwner(t *testing.T) {
	for name, tc := range map[string]struct {
		owner        string
		knowsSetting bool
		want         bool
	}{
		"an older owner drops it":             {"b", false, true},
		"the user turns it off":               {"b", true, false},
		"an older node relays that it is off": {"c", false, false},
	} {
		a := newGrownSyncNode(t, "a")
		var merged records.Guest
		receive := func(r records.Guest, info NodeInfo) {
			a.must(a.MergeFromPeer("b", SyncMessage{Guests: map[string]records.Guest{"g": r}, Node: info}))
			merged = a.merged["g"]
		}
		with := records.Guest{Epoch: 1, Spec: vm.Spec{Protection: vm.Protection{FastFailover: true}}}
		receive(records.Guest{Epoch: 1}, NodeInfo{})
		if receive(with, NodeInfo{AnswersProbes: true}); !merged.Spec.Protection.FastFailover {
			t.Errorf("%s: the copy of an older node supersedes the complete record", name)
		}
		migrating := records.Guest{Epoch: 2, Migration: &records.Migration{}, Placement: &records.Placement{Owner: tc.owner}}
		receive(migrating, NodeInfo{AnswersProbes: tc.knowsSetting})
		if merged.Epoch != 2 || merged.Spec.Protection.FastFailover != tc.want || merged.OwnProtection().FastFailover != tc.want {
			t.Errorf("%s: epoch %d has %+v, and %+v after its migration", name, merged.Epoch, merged.Spec.Protection, merged.OwnProtection())
		}
	}
}
