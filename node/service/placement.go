package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"vmctl/ha"
	"vmctl/ha/placement"
	"vmctl/ha/seat"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/hostnet"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// A guest of a grown cluster has a partner: the node of its replica or, if it is not protected, the
// destination of its next migration. This file chooses partners, and reserves each choice in etcd.

// placementRequest asks for a partner.
type placementRequest struct {
	spec  vm.Spec
	only  string // the node that the user wants, or ""
	force bool   // accept a node that does not fit
	// diskBytes is the space that each disk of an existing guest uses, by name.
	diskBytes map[string]int64
	isSeeded  bool // the node has the guest's disks already
	// isMigration is set if the guest's migration makes the request.
	isMigration bool
	// promised is the space that copies in progress may still need, by node.
	promised map[string]int64
}

// whyUnfit returns why a node cannot take a guest whatever its free memory, or "".
func (c *GuestCommands) whyUnfit(r placementRequest, node string) string {
	info, received := c.RecordSyncer.InfoOf(node)
	switch away := c.Peer.DescribeMaintenanceOrShutdown(node); {
	case node == c.Node && info.Maintenance:
		return "it is in maintenance or shutting down"
	case node == c.Node:
	case away != "":
		return "it " + strings.TrimPrefix(away, node+" ")
	case received == 0 || !c.Core.IsReachable(node):
		return "it does not answer"
	case info.MissingPrerequisites[r.spec.UUID] != "":
		return info.MissingPrerequisites[r.spec.UUID]
	}
	if err := cmp.Or(info.CheckSupportsSpec(r.spec), c.checkCPUModelOn(r.spec, info)); err != nil {
		return events.JoinLines(err.Error())
	}
	return cmp.Or(missingLabel(r.spec, info.Labels), missingNetwork(r.spec, info), c.missingDevice(r.spec, node), c.missingStorage(r, node))
}

func (c *GuestCommands) checkCPUModelOn(spec vm.Spec, info cluster.NodeInfo) error {
	if missing := info.QEMU.CPUSupportFor(spec.Accel).MissingFeatures(spec.CPU); len(missing) > 0 {
		return fmt.Errorf("its CPU lacks %s", strings.Join(missing, ", "))
	}
	if len(info.QEMU.Machines) > 0 && spec.Machine != "" && !slices.Contains(info.QEMU.Machines, spec.Machine) && strings.HasPrefix(spec.Machine, "pc-q35-") {
		return fmt.Errorf("its QEMU lacks the machine type %s", spec.Machine)
	}
	return nil
}

func missingLabel(spec vm.Spec, labels map[string]string) string {
	for _, label := range spec.Recovery.HostLabels {
		key, value, _ := strings.Cut(label, "=")
		if has, ok := labels[key]; !ok || has != value {
			return "it lacks the label " + label
		}
	}
	return ""
}

func missingNetwork(spec vm.Spec, info cluster.NodeInfo) string {
	for _, nic := range spec.NICs {
		if nic.Type == vm.NICBridge && nic.Network == "" && !slices.Contains(info.Bridges, nic.Bridge) { // vmctl creates the bridge of a guest-only network
			return "it has no bridge " + nic.Bridge
		}
	}
	if bridge := info.Uplinks.FirstLost(spec.Bridges()); bridge != "" {
		return hostnet.UplinkText(bridge, info.Uplinks[bridge])
	}
	return ""
}

func (c *GuestCommands) missingDevice(spec vm.Spec, node string) string {
	for _, d := range spec.Devices {
		if all, _ := c.deviceMappings().All(); d.Required && all[d.Name].On[node] == "" {
			return "it has no mapping for the required device " + d.Name
		}
	}
	return ""
}

func (c *GuestCommands) missingStorage(r placementRequest, node string) string {
	needed := map[string]int64{}
	if info, _ := c.RecordSyncer.PeerInfo(node); slices.Contains(info.Seeds, r.spec.UUID) { // the seed occupies the space that the guest needs
		r.diskBytes = nil
	}
	for _, d := range r.spec.LocalDisks() {
		space, pool, err := c.peerSpace(node, d.PoolForCopy(c.poolOfNewDisk(d)))
		if err != nil {
			return api.AsError(err).Message
		}
		if needed[pool] += r.diskBytes[d.Name]; needed[pool] > space.Free {
			return fmt.Sprintf("the disks need %v, but its pool %s has only %v free", vm.Size(needed[pool]), pool, vm.Size(space.Free))
		} else if needed[pool] > 0 && needed[pool]+r.promised[node] > space.Free {
			return fmt.Sprintf("the disks need %v, and other guests' copies need up to %v of the %v that its pool %s has free", vm.Size(needed[pool]), vm.Size(r.promised[node]), vm.Size(space.Free), pool)
		}
	}
	return c.sharedDiskMismatchOn(node, r.spec)
}

func (c *GuestCommands) placementHost(r placementRequest, node string) placement.Host {
	info, _ := c.RecordSyncer.InfoOf(node)
	return placement.Host{Name: node, Capacity: admission.PlacementResources(c.hostCapacity(node).Capacity), Load: info.Load, Unfit: c.whyUnfit(r, node)}
}

// placedGuests returns all guests, and those that are meant to run.
func (c *GuestCommands) placedGuests(reserved map[string]registry.Entry) (all, running []placement.Guest) {
	for _, g := range c.Guests.List() {
		known := c.admissionGuest(g)
		if p, e := g.State().Record().Placement, reserved[g.ID]; p != nil && e.Seat > p.Seat {
			known.Owner, known.Partner = e.Owner, e.Partner
		}
		placed := known.ForPlacement()
		if all = append(all, placed); known.ShouldRun {
			running = append(running, placed)
		}
	}
	return all, running
}

// choosePartner returns the best partner. reserved holds the choices that other nodes have made, but
// that may not have reached this node yet.
func (c *GuestCommands) choosePartner(r placementRequest, reserved map[string]registry.Entry) (placement.Choice, error) {
	r.promised = map[string]int64{}
	for uuid, e := range reserved {
		if uuid != r.spec.UUID {
			r.promised[e.Partner] += e.CopyBytes
		}
	}
	var hosts []placement.Host
	for _, node := range c.Members.Peers() {
		if r.only == "" || r.only == node {
			hosts = append(hosts, c.placementHost(r, node))
		}
	}
	all, running := c.placedGuests(reserved)
	placed := admission.Guest{Spec: r.spec, Owner: c.Node}.ForPlacement()
	choice := placement.Choose(hosts, all, placed) // leave room for the stopped guests too, if possible
	if choice.Host == "" {
		choice = placement.Choose(hosts, running, placed)
	}
	switch {
	case choice.Host != "":
	case r.force && len(hosts) > 0:
		i := max(0, slices.IndexFunc(hosts, func(h placement.Host) bool { return c.Core.IsReachable(h.Name) }))
		choice.Host, choice.Reason = hosts[i].Name, "no node fits: "+choice.Reason
	case r.only == c.Node:
		return choice, api.Errorf(api.Conflict, "node %s owns it, and cannot have its replica too", c.Node).WithHint("Name another node, or migrate the guest first.")
	case r.only != "" && len(hosts) == 0:
		return choice, api.Errorf(api.NotFound, "no other node is named %.70q", r.only).WithHint("`vmctl cluster status` lists them.")
	default:
		return choice, api.Errorf(api.Conflict, "no node can take it: %s", choice.Reason)
	}
	return choice, nil
}

// replicaReasonPrefix separates the reason for a new guest's partner from that for its owner.
const replicaReasonPrefix = ". For the replica, "

// claim is a new guest's reservation in etcd.
type claim struct {
	partner, reason string
	seat            uint64
}

// claimGuest reserves the name, the first seat and a partner for a guest that this node is about to
// own. The caller must call release when the guest is registered, or has failed to be. In a pair it
// does nothing.
func (c *GuestCommands) claimGuest(ctx context.Context, verb string, spec vm.Spec, force bool) (release func(), _ error) {
	if !c.Members.IsGrown() {
		return func() {}, nil
	}
	if _, inProgress := c.claims.LoadOrStore(spec.UUID, claim{}); inProgress {
		return nil, api.Errorf(api.Conflict, "%s %s: a guest with that UUID is being created", verb, spec.Name)
	}
	var made claim
	former, _, _ := lastRecordedEpoch(c, spec.UUID)
	former = max(former, c.RecordSyncer.HighestEpoch(spec.UUID))
	newest, err := c.Core.NewestSeat(ctx, spec.UUID)
	newest = max(newest, (c.Members.Roster().Generation-1)<<32) // a rebuilt etcd has forgotten the seats of removed guests
	if err == nil {
		err = c.Registry.UpdateGuest(ctx, spec.UUID, func(all map[string]registry.Entry) (registry.Entry, error) {
			if e := all[spec.UUID]; c.isReserved(spec.UUID, e) && e.Owner != c.Node && !c.Members.IsExpelled(e.Owner) {
				return e, api.Errorf(api.Conflict, "a guest with that UUID already exists: %s on node %s", e.Name, e.Owner)
			}
			choice, err := c.choosePartner(placementRequest{spec: spec, only: spec.Protection.ReplicaOn, force: force || spec.Protection.Level == vm.ProtectNone}, all)
			made = claim{choice.Host, choice.Reason, max(newest, all[spec.UUID].Seat) + 1}
			return registry.Entry{Name: spec.Name, Seat: made.seat, Owner: c.Node, Partner: made.partner, Epoch: former + 1}, cmp.Or(c.checkNameFree(all, spec.UUID, spec.Name), err)
		})
	}
	if err != nil {
		c.claims.Delete(spec.UUID)
		return nil, prefixed(verb+" "+spec.Name, err)
	}
	made.reason = c.explainOwner(spec) + replicaReasonPrefix + made.reason
	c.claims.Store(spec.UUID, made)
	return func() {
		if c.claims.Delete(spec.UUID); c.Guests.Get(spec.UUID) == nil {
			c.releaseEntry(context.WithoutCancel(ctx), spec.UUID)
		}
	}, nil
}

// prefixed says in an error what was attempted.
func prefixed(attempt string, err error) error {
	e := *api.AsError(err)
	e.Message = attempt + ": " + e.Message
	return &e
}

// isReserved reports whether an entry belongs to a guest that exists or is being created.
func (c *GuestCommands) isReserved(uuid string, e registry.Entry) bool {
	if e.Name == "" {
		return false
	}
	epoch, alive, _ := lastRecordedEpoch(c, uuid)
	return alive || (epoch == 0 || e.Epoch > epoch) && !c.Members.IsExpelled(e.Owner)
}

func (c *GuestCommands) checkNameFree(all map[string]registry.Entry, uuid, name string) error {
	for other, e := range all {
		if other != uuid && e.Name == name && c.isReserved(other, e) {
			return api.Errorf(api.Conflict, "a guest with that name already exists on node %s", e.Owner)
		}
	}
	return nil
}

// claimName reserves a new name for a guest that this node owns. The caller must hold its OpLock.
func (c *GuestCommands) claimName(ctx context.Context, g *guest.Guest, name string) error {
	if !c.Members.IsGrown() {
		return nil
	}
	return c.Registry.UpdateGuest(ctx, g.ID, func(all map[string]registry.Entry) (registry.Entry, error) {
		e, err := c.entryOf(g, all[g.ID])
		e.Name = name
		return e, cmp.Or(err, c.checkNameFree(all, g.ID, name))
	})
}

var errSuperseded = api.Errorf(api.Conflict, "another node has taken the guest over")

// entryOf returns the entry that describes a guest of this node, in place of stored. It fails if stored
// shows that this node only believes to own the guest.
func (c *GuestCommands) entryOf(g *guest.Guest, stored registry.Entry) (registry.Entry, error) {
	now := g.State()
	if !now.HasLease() || stored.Seat > now.Seat() && stored.Owner != c.Node {
		return stored, errSuperseded
	}
	e := registry.Entry{Name: g.Name(), Seat: now.Seat(), Owner: c.Node, Partner: now.Partner(), Epoch: now.Epoch()}
	if !isSettled(now) {
		e.CopyBytes = g.CopyBytes.Load()
	}
	return e, nil
}

var errEntryInUse = errors.New("the entry is in use")

// releaseEntry frees the name of a guest that was removed or never created. The seat number stays, in
// case the guest is restored.
func (c *GuestCommands) releaseEntry(ctx context.Context, uuid string) {
	err := c.Registry.UpdateGuest(ctx, uuid, func(all map[string]registry.Entry) (registry.Entry, error) {
		if _, claimed := c.claims.Load(uuid); claimed || all[uuid].Owner != c.Node && c.isReserved(uuid, all[uuid]) || c.Guests.Get(uuid) != nil {
			return registry.Entry{}, errEntryInUse
		}
		return registry.Entry{Seat: all[uuid].Seat}, nil
	})
	if err != nil && !errors.Is(err, errEntryInUse) {
		c.Log.Info("the name of a former guest is freed later", "guest", uuid, "reason", err)
	}
}

// claimedPlacement returns the Placement of a guest that is being created, or nil in a pair.
func (c *GuestCommands) claimedPlacement(uuid string) *records.Placement {
	claimed, ok := c.claims.Load(uuid)
	if !ok {
		return nil
	}
	made := claimed.(claim)
	return &records.Placement{Seat: made.seat, Owner: c.Node, Partner: made.partner, Reason: made.reason}
}

// addToLeaseCore makes this node the owner of a guest at the given epoch.
func (c *GuestCommands) addToLeaseCore(ctx context.Context, g *guest.Guest, epoch uint64) error {
	record := ha.GuestRecord{Guest: ha.GuestID(g.ID), Level: ha.ProtectionLevel(g.Spec().Protection.Level), Epoch: epoch}
	placed := c.claimedPlacement(g.ID)
	if placed == nil {
		return c.Core.SubmitAndWait(ctx, func(id uint64) ha.Event { return ha.AddGuest{ID: id, Record: record} })
	}
	record.Guest = seat.ID{UUID: g.ID, Number: placed.Seat}.Guest()
	if err := cmp.Or(c.ThirdVotes.Configure(ctx, placed.Partner), c.Core.AddSeat(ctx, placed.Partner, record)); err != nil {
		return err
	}
	if err := g.RecordSeat(placed.Reason); err != nil {
		g.Log.Warn("cannot store the guest's seat; will retry", "error", err)
	}
	return nil
}

// requestFor returns the request for a new partner of an existing guest.
func (c *GuestCommands) requestFor(ctx context.Context, g *guest.Guest, only string) placementRequest {
	r := placementRequest{spec: g.Spec(), only: only, diskBytes: map[string]int64{}}
	if forced, _ := c.forcedPartners.Load(g.ID); forced == only {
		r.force = true
	}
	for i, d := range r.spec.Disks {
		path := g.DiskFile(d).Path
		r.diskBytes[d.Name], _ = disk.WithinDeadline(ctx, path, func() (int64, error) { return disk.AllocatedBytes(path) })
		if pool := c.Pools.Of(path); pool != "" && !d.IsShared() {
			r.spec.Disks = slices.Clone(r.spec.Disks)
			r.spec.Disks[i].Pool = pool
		}
	}
	return r
}

// changePartner moves a guest of this node to the best partner for a request, unless that is its
// partner already. The caller must hold the guest's OpLock. cause begins the explanation.
func (c *GuestCommands) changePartner(ctx context.Context, g *guest.Guest, r placementRequest, cause string) (changed bool, _ error) {
	if err := cmp.Or(c.checkDisksTrusted(g.State()), refuseIfDisksBusy("move the replica of", g), c.CheckGuestNotBusy(ctx, g, "move the replica of")); err != nil {
		return false, err
	}
	if !r.isMigration && c.isMigrating(g.ID) { // the migration would hand the guest to the wrong node
		return false, api.Errorf(api.Conflict, "it is being migrated")
	}
	old := g.State().Partner()
	if _, err := c.choosePartner(r, nil); err != nil { // spare etcd a guest that fits nowhere
		return false, err
	}
	var choice placement.Choice
	var next registry.Entry
	err := c.Registry.UpdateGuest(ctx, g.ID, func(all map[string]registry.Entry) (_ registry.Entry, err error) {
		stored := all[g.ID]
		if stored.Owner == old && stored.Seat == g.State().Seat()+1 { // the former owner has reserved that seat, and then lost the guest
			stored.Seat--
		}
		if next, err = c.entryOf(g, stored); err == nil {
			choice, err = c.choosePartner(r, all)
		}
		if choice.Host != old {
			next.Seat, next.Partner, next.CopyBytes = next.Seat+1, choice.Host, 0
			for _, d := range r.spec.LocalDisks() {
				next.CopyBytes += r.diskBytes[d.Name]
			}
		}
		return next, err
	})
	if err != nil || choice.Host == old {
		return false, err
	}
	if err := cmp.Or(c.syncWithPeer(ctx, choice.Host), c.ThirdVotes.Configure(ctx, choice.Host)); err != nil {
		return false, api.Errorf(api.Unreachable, "node %s does not answer: %v", choice.Host, err)
	}
	reason := cause + "; " + choice.Reason
	g.CopyBytes.Store(next.CopyBytes)
	if err := g.ChangePair(ctx, choice.Host, next.Seat, reason); err != nil {
		return false, err
	}
	if g.Spec().Protection.Level != vm.ProtectNone {
		c.Journal.Record(events.Warning, "replica-reassigned", g.Name(), fmt.Sprintf("the replica of %s moves from node %s to node %s, and the guest is unprotected %s: %s",
			g.Name(), old, choice.Host, unprotectedUntil(g.Spec(), r.isSeeded), reason))
	}
	return true, nil
}

// CanSwitchOver reports whether a guest's partner can take it now. In a pair there is no alternative,
// so the switchover itself finds out.
func (c *GuestCommands) CanSwitchOver(g *guest.Guest) bool {
	return !c.Members.IsGrown() || c.whyUnfit(placementRequest{spec: g.Spec()}, c.partnerOf(g.ID)) == ""
}
