package guests

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/peerapi"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// Rename renames a guest, which may be running, and updates the guests that refer to it.
func (e *Editor) Rename(ctx context.Context, guestName, newName string) (v api.VM, err error) {
	g, err := e.OwnedGuest(guestName)
	if err = cmp.Or(err, specs.CheckGuestName(newName)); err != nil {
		return api.VM{}, err
	}

	command := guest.Command{Kind: operation.Rename, Params: operation.RenameParams{Name: newName}, Attempt: "rename"}
	err = g.Do(ctx, command, func(ctx context.Context, op *guest.Operation) (err error) {
		v, err = e.rename(ctx, g, op, newName)
		return err
	})
	return v, err
}

func (e *Editor) rename(ctx context.Context, g *guest.Guest, op *guest.Operation, newName string) (api.VM, error) {
	oldName := g.Name()
	op.Plan(operation.RenameParams{Name: newName, FormerName: oldName})
	if err := e.storeName(ctx, g, op, newName); err != nil {
		return api.VM{}, err
	}
	ctx = context.WithoutCancel(ctx)
	e.Peers.SyncAll(ctx)
	if _, err := e.Guests.Lookup(newName); err != nil && e.storeName(ctx, g, op, oldName) == nil {
		e.Peers.SyncAll(ctx)
		return api.VM{}, api.Errorf(api.Conflict, "rename %s: another node has just given the name %s to another guest", oldName, newName)
	}
	e.Journal.Record(events.Info, "guest-renamed", newName, oldName+" was renamed to "+newName)
	v := e.viewer.View(ctx, g)
	op.Release() // two guests that name each other may be renamed at once
	v.Warnings = e.renameReferences(ctx, oldName, newName)
	return v, nil
}

func (e *Editor) storeName(ctx context.Context, g *guest.Guest, op *guest.Operation, name string) error {
	return op.Step(ctx, func() error { return e.storeNameInStep(ctx, g, op, name) })
}

func (e *Editor) storeNameInStep(ctx context.Context, g *guest.Guest, op *guest.Operation, name string) error {
	if err := g.RefuseIf(ctx, "rename", guest.InTransition); err != nil {
		return err
	}
	defer e.capacity.LockAdmission()()
	e.Peers.SyncAll(ctx)
	isBeingCreated := slices.ContainsFunc(e.capacity.Provisioning.Specs(), func(s specs.Spec) bool { return s.Name == name })
	if _, err := e.Guests.Lookup(name); err == nil || api.AsError(err).Code != api.NotFound || isBeingCreated {
		return api.Errorf(api.Conflict, "rename %s: a guest named %s already exists", g.Name(), name).WithField("name")
	}
	old := g.Spec()
	spec := old
	spec.Name, spec.OriginalName = name, cmp.Or(old.OriginalName, old.Name)
	spec = spec.WithSeedRevisedAfter(old)
	if _, err := e.gate().Admit(ctx, Proposal{Verb: "rename " + old.Name + " to", Spec: spec, Guest: g}); err != nil {
		return err
	}
	if err := e.topology.Current().ClaimName(ctx, g, name); err != nil {
		return service.Prefixed("rename "+old.Name, err)
	}
	err := g.UpdateOwnedRecord(func(r *records.Guest) {
		r.Spec.Name, r.Spec.OriginalName = spec.Name, spec.OriginalName
		r.Spec.CloudInit = spec.CloudInit
		op.AddTo(r)
	})
	if err != nil || !g.IsRunning() {
		return err
	}
	return vm.WriteCloudInitSeed(spec, g.Layout)
}

// renameReferences updates the start order and anti-affinity of the other guests.
func (e *Editor) renameReferences(ctx context.Context, oldName, newName string) (warnings []string) {
	if _, err := e.Guests.Lookup(oldName); err == nil { // after a partition, a second guest may still have the name
		return nil
	}
	for _, other := range e.Guests.List() {
		policy, changes := other.Spec().Recovery, map[string][]string{}
		for key, names := range map[string][]string{"after": policy.After, "apart_from": policy.ApartFrom} {
			if i := slices.Index(names, oldName); i >= 0 {
				changes[key] = slices.Concat(names[:i], []string{newName}, names[i+1:])
			}
		}
		if len(changes) == 0 {
			continue
		}
		patch, err := json.Marshal(map[string]any{"recovery": changes})
		if err == nil && other.IsOwner() {
			_, err = e.Change(ctx, other.ID, patch, false)
		} else if err == nil {
			_, err = peerapi.Call(ctx, e.Peers, other.OwnerName(), func(peer *api.Client, ctx context.Context) (api.VM, error) {
				return peer.Change(ctx, other.ID, patch)
			})
		}
		if err != nil {
			warnings = append(warnings, fmt.Sprintf("%s still names %s in --after or --anti-affinity (%s); correct that with `vmctl vm set`",
				other.Name(), oldName, api.AsError(err).Message))
		}
	}
	return warnings
}
