package guests

import (
	"bytes"
	"context"
	"fmt"
	"strings"

	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/vm"
)

// AddRecoverers says how the interrupted commands of this package are completed or undone.
func AddRecoverers(r guest.Recoverers, editor *Editor, remover *Remover) {
	guest.Register(r, operation.Start, guest.Recoverer[operation.NoParams]{Recover: recoverStart, InOneStep: true})
	guest.Register(r, operation.Change, guest.Recoverer[operation.ChangeParams]{Recover: recoverChange, InOneStep: true})
	guest.Register(r, operation.Protect, guest.Recoverer[operation.ProtectParams]{Recover: editor.recoverProtection, IsRoutine: true})
	guest.Register(r, operation.Rename, guest.Recoverer[operation.RenameParams]{Recover: editor.recoverRename})
	guest.Register(r, operation.Remove, guest.Recoverer[operation.RemoveParams]{Recover: remover.recoverRemoval})
}

// recoverStart has only the lease record to repair. The commit point is the write of the desired state, which the guest's
// goroutine then follows.
func recoverStart(ctx context.Context, g *guest.Guest, _ operation.Stored[operation.NoParams]) (isCompleted bool, _ error) {
	return g.ShouldRun(), g.Lease.RepairLeaseRecord(ctx)
}

// recoverChange recovers a change of the spec. The commit point is the first write of the new spec. A hot-plug makes that
// write without the new protection.
func recoverChange(ctx context.Context, g *guest.Guest, op operation.Stored[operation.ChangeParams]) (isCompleted bool, _ error) {
	if !op.Committed && op.Params.Protection != nil && bytes.Equal(op.Params.Hardware, records.HardwareHash(g.Spec())) {
		spec := g.Spec()
		spec.Protection, op.Committed = *op.Params.Protection, true
		if err := storeSpec(ctx, g, spec, op.Params.Pending); err != nil {
			return false, err
		}
	}
	if g.IsRunning() {
		if err := vm.WriteCloudInitSeed(g.Spec(), g.Layout); err != nil {
			return false, err
		}
	}
	if op.Params.ChangesCD {
		if err := recoverCDs(ctx, g, op.Committed); err != nil {
			return false, err
		}
	}
	return op.Committed, g.Lease.RepairLeaseRecord(ctx)
}

// recoverCDs gives the guest the CDs of its spec, and deletes the images of the others.
func recoverCDs(ctx context.Context, g *guest.Guest, areInserted bool) error {
	drives := g.Spec().CDROMs
	if m := g.State().Machine(); m != nil && !areInserted {
		for i, drive := range drives {
			if err := (vm.FirmwareTPMAndCDROMs{Machine: m.Machine}).ChangeCD(ctx, i, drive); err != nil {
				return err
			}
		}
	}
	return vm.RemoveUnusedISOs(g.Layout.BootFilesDir(), drives)
}

// recoverRename recovers a renaming, whose commit point is the write of the new name. A name that was only reserved in etcd
// is freed in the background.
func (e *Editor) recoverRename(ctx context.Context, g *guest.Guest, op operation.Stored[operation.RenameParams]) (isCompleted bool, _ error) {
	if g.Name() != op.Params.Name {
		return false, nil
	}
	if g.IsRunning() {
		if err := vm.WriteCloudInitSeed(g.Spec(), g.Layout); err != nil {
			return false, err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, guest.StartTimeout) // the recovery of another guest's renaming may be waiting for this one
	defer cancel()
	if warnings := e.renameReferences(ctx, op.Params.FormerName, op.Params.Name); len(warnings) > 0 {
		return true, fmt.Errorf("%w: %s", guest.ErrGaveUp, strings.Join(warnings, "; "))
	}
	return true, nil
}

// recoverRemoval completes a removal. It is stored only once nothing can refuse it, so that write is its commit point.
func (r *Remover) recoverRemoval(ctx context.Context, g *guest.Guest, op operation.Stored[operation.RemoveParams]) (isCompleted bool, _ error) {
	_, err := r.remove(ctx, g.ID, true, op.Params.DiscardsEdits)
	return true, err
}
