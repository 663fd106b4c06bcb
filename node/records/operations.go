package records

import (
	"vmctl/node/operation"
	"vmctl/store"
	"vmctl/vm/specs"
)

// HostOperations holds, by job ID, this node's operations that belong to no existing guest.
var HostOperations = store.NewTable[operation.Record]("operations")

// StoredOperations returns the guest's unfinished operations. The fields of a migration and of an instant restore
// decide whether there is one, in a record from another node too.
func (r Guest) StoredOperations() operation.List {
	list := r.Operations.Without(operation.OfKind(operation.Migrate))
	implied := operation.Record{ID: r.Spec.UUID[:min(8, len(r.Spec.UUID))], Started: r.Created}
	if r.Migration != nil {
		migration, found := r.Operations.Find(operation.OfKind(operation.Migrate))
		if !found {
			migration = implied
			migration.Kind, migration.Node = operation.Migrate, r.Migration.From
		}
		list = append(list, migration)
	}
	if r.InstantRestore != nil {
		implied.Kind, implied.Source, implied.Committed = operation.InstantRestore, r.InstantRestore.Target, r.InstantRestore.Complete
		list = append(list, implied)
	}
	return list
}

// PendingProtection returns the protection of its backup that an instantly restored guest has yet to get.
func (r Guest) PendingProtection() (_ operation.ProtectParams, isPending bool) {
	if r.OwnProtection().Level != specs.ProtectNone {
		return operation.ProtectParams{}, false
	}
	if from := r.InstantRestore; from != nil && from.Protection.Level != specs.ProtectNone && from.Protection.Level != "" {
		return operation.ProtectParams{Protection: &from.Protection, OnCrash: from.OnCrash, Failback: from.Failback}, true
	}

	op, isPending := r.Operations.Find(operation.OfKind(operation.Protect))
	return operation.As[operation.ProtectParams](op).Params, isPending
}
