package records

import (
	"testing"

	"vmctl/node/operation"
	"vmctl/vm/specs"
)

func TestANewOwnerLacksOnlyWhatChangedTheSpec(t *testing.T) {
	inherited := Guest{Spec: specs.Spec{Name: "web", CPUs: 1, Protection: specs.Protection{Level: specs.ProtectRestart}}, Epoch: 3, Version: 7}
	next := inherited
	next.BeginEpoch(4)
	next.Spec.Description = "changed by the new owner"
	for name, test := range map[string]struct {
		change func(*Guest)
		isLost bool
	}{
		"a change of the spec": {func(r *Guest) { r.Spec.CPUs = 2 }, true},
		"a stop":               {func(r *Guest) { r.Run = false }, false},
		"a migration": {func(r *Guest) {
			r.Migration, r.Spec.Protection.Level = &Migration{Protection: r.Spec.Protection}, specs.ProtectResume
		}, false},
		"an earlier version": {func(r *Guest) { r.Spec.CPUs, r.Version = 2, 5 }, false},
	} {
		known := inherited
		known.Version++
		if test.change(&known); next.Lacks(known) != test.isLost {
			t.Errorf("%s: lost is %t", name, !test.isLost)
		}
	}
}

// TestOperationsOfOlderReleases checks that the fields which those releases know decide whether there is an operation.
func TestOperationsOfOlderReleases(t *testing.T) {
	record := Guest{Spec: specs.Spec{UUID: "0123456789"}, Migration: &Migration{From: "a"}, InstantRestore: &InstantRestore{Target: "nas"}}
	if list := record.StoredOperations(); len(list) != 2 || list[0].Kind != operation.Migrate || list[0].Node != "a" || list[1].Source != "nas" {
		t.Errorf("the operations are %+v", list)
	}
	if list := (Guest{Operations: operation.List{{Kind: operation.Migrate}}}).StoredOperations(); len(list) > 0 {
		t.Errorf("a finalized migration is listed: %+v", list)
	}
}
