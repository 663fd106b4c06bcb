package topology

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/google/uuid"

	"vmctl/ha/placement"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/service"
	"vmctl/vm/specs"
)

// This file reserves the names and seats of a grown cluster's guests in etcd.

func (t *grown) ClaimNewGuest(ctx context.Context, n NewGuest) (_ specs.Spec, release func(), _ error) {
	spec := n.Spec
	if spec.UUID == "" {
		spec.UUID = uuid.NewString()
	} else { // only other nodes may know that a guest has had this UUID
		t.Peers.SyncAllWithin(ctx, cluster.ThoroughSyncTimeout)
	}
	if err := cmp.Or(specs.CheckGuestName(spec.Name), t.capacity.CheckNotDefined(spec), rules{&t.Base}.checkNewOwner(n)); err != nil {
		return spec, nil, service.SpecError(err)
	}
	tentative := spec
	if n.IsCopy {
		if !slices.Contains(t.Peers.Reachable(), spec.Protection.ReplicaOn) { // a backup may name this node, a dead one or one at another site
			spec.Protection.ReplicaOn = ""
		}
		tentative, _ = t.storage.DropUnknownPools(spec, spec.Protection)
		tentative, _, _ = t.storage.WithInterimPool(tentative)
		tentative, _ = t.devices.DropUnavailable(rules{&t.Base}.withoutUnmetLabels(tentative))
	}
	release, err := t.claimGuest(ctx, "create", tentative.WithDefaults(t.hardware.WithPartner(n.Host, spec.UUID)), n.Force)
	return spec, release, err
}

func (t *grown) ClaimOrphan(ctx context.Context, spec specs.Spec) (release func(), _ error) {
	if !slices.Contains(t.Peers.Names(), spec.Protection.ReplicaOn) { // it names this node, or one that was removed
		spec.Protection.ReplicaOn = ""
	}
	return t.claimGuest(ctx, "register", spec, true)
}

// SyncNames has nothing to do, because etcd has reserved the name.
func (*grown) SyncNames(context.Context) {}

func (t *grown) HighestEpochElsewhere(uuid string) uint64 { return t.Peers.HighestEpoch(uuid) }

// claimGuest reserves the name, the first seat and a partner for a guest that this node is about to
// own. The caller must call release when the guest is registered, or has failed to be.
func (t *grown) claimGuest(ctx context.Context, verb string, spec specs.Spec, force bool) (release func(), _ error) {
	if !t.Peers.BeginClaim(spec.UUID) {
		return nil, api.Errorf(api.Conflict, "%s %s: a guest with that UUID is being created", verb, spec.Name)
	}
	var claim records.Placement
	former, _, _ := lastRecordedEpoch(t.db, spec.UUID)
	former = max(former, t.Peers.HighestEpoch(spec.UUID))
	newest, err := t.core.NewestSeat(ctx, spec.UUID)
	newest = max(newest, (t.Peers.Members.Roster().Generation-1)<<32) // a rebuilt etcd has forgotten the seats of removed guests
	if err == nil {
		err = t.registry.UpdateGuest(ctx, spec.UUID, func(all map[string]registry.Entry) (registry.Entry, error) {
			if e := all[spec.UUID]; t.isReserved(spec.UUID, e) && e.Owner != t.Node && !t.Peers.IsExpelled(e.Owner) {
				return e, api.Errorf(api.Conflict, "a guest with that UUID already exists: %s on node %s", e.Name, e.Owner)
			}
			r := placementRequest{spec: spec, only: spec.Protection.ReplicaOn, force: force || spec.Protection.Level == specs.ProtectNone}
			choice, err := t.chooseFirstPartner(r, all)
			claim = records.Placement{Seat: max(newest, all[spec.UUID].Seat) + 1, Owner: t.Node, Partner: choice.Host, Reason: choice.Reason}
			entry := registry.Entry{Name: spec.Name, Seat: claim.Seat, Owner: t.Node, Partner: claim.Partner, Epoch: former + 1}
			return entry, cmp.Or(t.checkNameFree(all, spec.UUID, spec.Name), err)
		})
	}
	if err != nil {
		t.Peers.EndClaim(spec.UUID)
		return nil, service.Prefixed(verb+" "+spec.Name, err)
	}
	claim.Reason = t.explainOwner(spec) + ". For a replica, " + claim.Reason
	t.Peers.SetClaim(spec.UUID, claim)
	return func() {
		if t.Peers.EndClaim(spec.UUID); t.Guests.Get(spec.UUID) == nil {
			t.releaseEntry(context.WithoutCancel(ctx), spec.UUID)
		}
	}, nil
}

// chooseFirstPartner is like choosePartner, but also serves the last host of a cluster. A seat needs two names, so its guests begin
// like those that have lost their partner, and get another one in the same way.
func (t *grown) chooseFirstPartner(r placementRequest, reserved map[string]registry.Entry) (placement.Choice, error) {
	roster := t.Peers.Members.Roster()
	if !roster.IsActive() || len(roster.Members) > 1 || len(roster.Expelled) == 0 || r.only != "" {
		return t.choosePartner(r, reserved)
	}
	return placement.Choice{Host: roster.Expelled[len(roster.Expelled)-1], Reason: "no other host is left"}, nil
}

// isReserved reports whether an entry belongs to a guest that exists or is being created.
func (t *grown) isReserved(uuid string, e registry.Entry) bool {
	if e.Name == "" {
		return false
	}
	epoch, alive, _ := lastRecordedEpoch(t.db, uuid)
	return alive || (epoch == 0 || e.Epoch > epoch) && !t.Peers.IsExpelled(e.Owner)
}

func (t *grown) checkNameFree(all map[string]registry.Entry, uuid, name string) error {
	for other, e := range all {
		if other != uuid && e.Name == name && t.isReserved(other, e) {
			return api.Errorf(api.Conflict, "a guest with that name already exists on node %s", e.Owner).WithField("name")
		}
	}
	return nil
}

func (t *grown) ClaimName(ctx context.Context, g *guest.Guest, name string) error {
	return t.registry.UpdateGuest(ctx, g.ID, func(all map[string]registry.Entry) (registry.Entry, error) {
		e, err := t.entryOf(g, all[g.ID])
		e.Name = name
		return e, cmp.Or(err, t.checkNameFree(all, g.ID, name))
	})
}

var errSuperseded = api.Errorf(api.Conflict, "another node has taken the guest over")

// entryOf returns the entry that describes a guest of this node, in place of stored. It fails if stored
// shows that this node only believes to own the guest.
func (t *grown) entryOf(g *guest.Guest, stored registry.Entry) (registry.Entry, error) {
	now := g.State()
	if !now.HasLease() || stored.Seat > now.Seat() && stored.Owner != t.Node {
		return stored, errSuperseded
	}
	e := registry.Entry{Name: g.Name(), Seat: now.Seat(), Owner: t.Node, Partner: now.Partner(), Epoch: now.Epoch()}
	if !isSettled(now) {
		e.CopyBytes = g.Seat.CopyBytes()
	}
	return e, nil
}

var errEntryInUse = errors.New("the entry is in use")

// releaseEntry frees the name of a guest that was removed or never created. The seat number stays, in
// case the guest is restored.
func (t *grown) releaseEntry(ctx context.Context, uuid string) {
	err := t.registry.UpdateGuest(ctx, uuid, func(all map[string]registry.Entry) (registry.Entry, error) {
		if _, claimed := t.Peers.Claim(uuid); claimed || all[uuid].Owner != t.Node && t.isReserved(uuid, all[uuid]) || t.Guests.Get(uuid) != nil {
			return registry.Entry{}, errEntryInUse
		}
		return registry.Entry{Seat: all[uuid].Seat}, nil
	})
	if err != nil && !errors.Is(err, errEntryInUse) {
		t.Log.Info("the name of a former guest is freed later", "guest", uuid, "reason", err)
	}
}
