package snapshots

import (
	"testing"

	"vmctl/node/operation"
	"vmctl/node/service"
	"vmctl/node/service/servicetest"
)

// TestCloneThatHasReturnedIsKept covers a source that fails right after the change of owner, and is promoted much later. Its record
// still has the operation, whose undo would remove what the clone has written on its destination.
func TestCloneThatHasReturnedIsKept(t *testing.T) {
	g, cloner := servicetest.NewStoppedGuest(t).Guest, &Cloner{Base: service.Base{Node: "a"}}
	op := operation.As[operation.CreationParams](operation.Record{Kind: operation.Clone, Node: "a", Destination: "b"})
	if !cloner.isUnused(g, op) {
		t.Error("a clone that has never left counts as used")
	}
	g.Guest.SetOwner("b", 2)
	if g.Guest.SetOwner("a", 3); cloner.isUnused(g, op) {
		t.Error("a clone that another node has owned counts as unused")
	}
}
