package guests

import (
	"testing"

	"vmctl/node/service/servicetest"
	"vmctl/vm/specs"
)

// TestChangeKeepsLeaseLevelIfTheStoreFails checks that a failed change of protection does not reach
// the lease core, which decides on failovers.
func TestChangeKeepsLeaseLevelIfTheStoreFails(t *testing.T) {
	g := servicetest.NewStoppedGuest(t)
	g.BreakStore()
	old := g.Spec()
	spec := old
	spec.Protection.Level = specs.ProtectRestart
	if new(Editor).applySpec(t.Context(), g.Guest, old, spec, nil) == nil {
		t.Fatal("the change succeeded without a store")
	}
	if level := g.LeaseLevel(); level != specs.ProtectNone {
		t.Errorf("the lease core has level %s", level)
	}
}
