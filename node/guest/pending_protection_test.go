package guest

import (
	"testing"

	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/vm/specs"
)

func TestPendingProtectionOutlastsTheAgent(t *testing.T) {
	record := records.Guest{Operations: operation.List{{Kind: operation.Protect, Node: "a", Protection: &specs.Protection{Level: specs.ProtectResume}}}}
	record.Spec.Protection.Level = specs.ProtectNone
	if list := interruptedOperations(record, "a"); len(list) > 0 {
		t.Errorf("%+v counts as interrupted", list)
	}
	registered := records.Guest{Spec: record.Spec, InstantRestore: unfinishedRestore(record)}
	if op, isPending := registered.PendingProtection(); !isPending || op.Protection.Level != specs.ProtectResume || !registered.InstantRestore.Complete {
		t.Errorf("a guest that is registered from its files has %+v", registered.InstantRestore)
	}
	record.Operations = record.Operations.With(operation.Record{Kind: operation.Change, Supersedes: operation.Protect}).WithCommitted(operation.Change)
	if _, isPending := record.PendingProtection(); isPending {
		t.Error("the commit of a change of the protection has left the pending one")
	}
}
