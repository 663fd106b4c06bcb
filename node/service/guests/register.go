package guests

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/hardware"
	"vmctl/node/service/status"
	"vmctl/node/service/topology"
	"vmctl/node/task"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// Registrar registers guests whose files are on this node but that are missing from its database, because the database
// was lost or the files were copied here. It never deletes files.
type Registrar struct {
	service.Base
	db       *store.DB
	hardware *hardware.Service
	capacity *capacity.Service
	topology *topology.Service
	viewer   *status.Viewer
}

// NewRegistrar returns a Registrar.
func NewRegistrar(base service.Base, db *store.DB, hardware *hardware.Service, capacity *capacity.Service, topology *topology.Service,
	viewer *status.Viewer,
) *Registrar {
	return &Registrar{Base: base, db: db, hardware: hardware, capacity: capacity, topology: topology, viewer: viewer}
}

// orphanDir is the directory of a guest that this node's database lacks, or whose owner it does not
// know.
type orphanDir struct {
	api.UnregisteredGuest
	label records.GuestMetadataFile
	known *guest.Guest // set if another node has sent its record of the guest
}

const (
	alarmUnregistered  = "guest-unregistered"
	orphanScanInterval = 5 * time.Second
)

// Run keeps the metadata files in the guest directories up to date, and raises an alarm while a
// directory belongs to no known guest. It returns when ctx is done.
func (r *Registrar) Run(ctx context.Context) {
	before := map[string]bool{} // the previous scan's orphans; a directory must appear in two scans in a row
	task.Every(ctx, orphanScanInterval, func() {
		r.Guests.WriteGuestMetadataFiles(r.topology.Current().MetadataMembership())
		list, err := r.findOrphans()
		if err != nil {
			r.Log.Warn("cannot look for guests that this node does not know", "error", err)
			return
		}
		now, texts := map[string]bool{}, []string{}
		for _, f := range list {
			if now[f.Path] = true; before[f.Path] && !f.Left {
				texts = append(texts, strings.TrimSpace(f.Name+" in "+f.Path))
			}
		}
		before = now
		r.Alarms.RaiseOrClear(alarmUnregistered, "", len(texts) > 0,
			"this node has the files of guests that it does not know: "+strings.Join(texts, ", ")+". `vmctl vm register` lists and registers them")
	})
}

func (r *Registrar) findOrphans() (list []orphanDir, err error) {
	dir := vm.GuestsDir(r.StateDir)
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("look for the files of guests: %w", err)
	}
	for _, entry := range entries {
		f := orphanDir{UnregisteredGuest: api.UnregisteredGuest{UUID: entry.Name(), Path: filepath.Join(dir, entry.Name())}}
		f.known = r.Guests.Get(f.UUID)
		if !entry.IsDir() || vm.IsStagingStateDir(f.Path) || f.known != nil && !r.isOwnerless(f.known) || f.known == nil && r.isRecorded(f.UUID) {
			continue
		}
		f.label, err = records.ReadGuestMetadataFile(f.Path)
		if _, statErr := os.Stat(filepath.Join(f.Path, "disks")); err != nil && statErr != nil {
			continue // not a guest directory
		}
		f.Name, f.Left = f.label.Spec.Name, f.label.LeftTo != ""
		switch {
		case err != nil:
			f.Problem = "it has no readable label that describes the guest; create a new guest with copies of its disks (--disk image=FILE)"
		case f.label.UUID != f.UUID:
			f.Problem = "it is a copy of the directory of guest " + f.label.UUID
		case f.label.LacksSecrets && (f.known == nil || f.known.State().Record().LacksSecrets):
			f.Problem = "its label lacks the kernel arguments and cloud-init secrets, which were kept from this unencrypted host; copy " +
				records.GuestMetadataFileName + " from the guest's former host too, or create a new guest with copies of its disks (--disk image=FILE)"
		case f.label.LeftTo == r.Node && f.known != nil && !f.known.HasConfiguredProtection(): // this node has rejoined, and has the only copy
		case f.Left && f.label.LeftTo == r.Node:
			f.Problem = "it may run elsewhere in the cluster that this node has left; create a new guest with copies of its disks (--disk image=FILE)"
		case f.Left:
			f.Problem = "this node left the guest to node " + f.label.LeftTo
		case f.label.IsReplicaOfPeersGuest():
			f.Problem = "it is a replica of another node's guest, and may lack writes; create a new guest with copies of its disks (--disk image=FILE)"
		}
		list = append(list, f)
	}
	return list, nil
}

// isOwnerless reports whether no node is known to own a guest, or only removed nodes have had it.
func (r *Registrar) isOwnerless(g *guest.Guest) bool {
	now := g.State()
	return now.Owner() == "" || (r.Peers.IsRemoved(now.OwnerName()) && r.HasNoReplica(g))
}

// isRecorded reports whether the database has a record of the guest, as it does during a removal.
func (r *Registrar) isRecorded(id string) bool {
	err := r.db.View(func(tx *store.Tx) error {
		_, err := records.Guests.Get(tx, id)
		return err
	})
	return !errors.Is(err, store.ErrNotFound)
}

// Unregistered lists the guests that have files on this node but no record in its database.
func (r *Registrar) Unregistered(context.Context) ([]api.UnregisteredGuest, error) {
	list, err := r.findOrphans()
	out := []api.UnregisteredGuest{}
	for _, f := range list {
		if f.Problem == "" && r.Peers.IsShutOut() {
			f.Problem = "the cluster does not accept this host, and the guest may run elsewhere"
		}
		out = append(out, f.UnregisteredGuest)
	}
	return out, err
}

// Register creates a stopped guest from files that are already on this node.
func (r *Registrar) Register(ctx context.Context, nameOrUUID string, option api.RegisterOptions) (api.VM, error) {
	if err := r.capacity.CheckNodeAcceptsGuests("register", nameOrUUID); err != nil {
		return api.VM{}, err
	}
	defer r.capacity.LockAdmission()()
	if err := r.fetchRecords(ctx, nameOrUUID, option.ConfirmPeerOff); err != nil {
		return api.VM{}, err
	}
	f, err := r.findOrphan(nameOrUUID) // the other nodes' records are known by now
	if err != nil {
		return api.VM{}, err
	}
	if f.Problem != "" {
		return api.VM{}, api.Errorf(api.Conflict, "register %s: cannot use %s: %s", nameOrUUID, f.Path, f.Problem)
	}
	g, warnings, err := r.buildGuest(ctx, f, option.Name)
	if err != nil {
		return api.VM{}, err
	}
	siteWarnings, err := g.Gate.RecallOtherSite(ctx)
	if err != nil {
		return api.VM{}, service.Prefixed("register "+g.Name(), err)
	}
	epoch, err := r.lastEpoch(ctx, f, option.ConfirmPeerOff) // ask who owns the guest last, so that the answer is still fresh below
	if err != nil {
		return api.VM{}, err
	}
	if err := r.takeOwnership(ctx, f, g, epoch+2, option.ConfirmPeerOff); err != nil { // skip epoch+1, which a failover may have used
		return api.VM{}, err
	}
	r.Journal.Record(events.Info, "guest-registered", g.Name(), fmt.Sprintf("%s was registered from its files in %s", g.Name(), f.Path))
	r.Peers.TriggerSync()
	v := r.viewer.View(ctx, g)
	v.Warnings = append(warnings, siteWarnings...)
	return v, nil
}

// canSkipOthers reports whether there is no node to consult: no other is left, or all are
// unreachable and the user has confirmed that they are off. Being unreachable alone proves nothing.
func (r *Registrar) canSkipOthers(confirmed bool) bool {
	isAlone := !slices.ContainsFunc(r.Peers.Names(), func(node string) bool { return !r.Peers.IsRemoved(node) })
	return isAlone || (confirmed && len(r.Peers.Reachable()) == 0)
}

// fetchRecords gets the other nodes' guest records, which tell whether one of them runs the guest.
func (r *Registrar) fetchRecords(ctx context.Context, name string, confirmed bool) error {
	if r.canSkipOthers(confirmed) {
		return nil
	}
	for _, node := range r.Peers.Names() {
		if err := r.Peers.SyncWith(ctx, node); err != nil && (!confirmed || r.Peers.IsReachable(node)) {
			return api.Errorf(api.Unsafe, "register %s: node %s does not answer, and may run the guest: %v", name, node, err).
				WithHint("Wait for it. If it is switched off, and stays so, give --confirm-peer-off.")
		}
	}
	return nil
}

func (r *Registrar) findOrphan(name string) (match orphanDir, err error) {
	list, err := r.findOrphans()
	if err != nil {
		return match, err
	}
	for _, f := range list {
		if f.UUID == name {
			return f, nil
		}
		if f.Name != name {
			continue
		}
		if match.UUID != "" {
			return match, api.Errorf(api.Conflict, "register %s: there are several guests of that name", name).
				WithHint("Give the UUID. `vmctl vm register` lists them.")
		}
		match = f
	}
	if match.UUID != "" {
		return match, nil
	}
	if g, err := r.Guests.Lookup(name); err == nil {
		return match, api.Errorf(api.Conflict, "register %s: it is known, and belongs to node %s", name, g.OwnerName())
	}
	return match, api.Errorf(api.NotFound, "register %s: there are no files of such a guest", name).WithHint("`vmctl vm register` lists those that are here.")
}

// lastEpoch returns the highest ownership epoch that the guest is known to have had. It fails if
// another host owns the guest or may be running it.
func (r *Registrar) lastEpoch(ctx context.Context, f orphanDir, confirmed bool) (uint64, error) {
	here := r.topology.Current().MetadataMembership()
	if f.known != nil {
		return r.topology.Current().LastEpochOf(ctx, topology.Orphan{Name: f.Name, Guest: f.known, Label: f.label, OthersAreOff: r.canSkipOthers(confirmed)})
	}
	if at := f.label; !confirmed && (at.Node != r.Node || at.Cluster != "" && at.Cluster != here.Cluster) {
		where, other := "on node "+at.Node, at.Node
		if at.Peer != "" {
			where, other = where+" in a cluster with node "+at.Peer, at.Peer
		}
		return 0, api.Errorf(api.Unsafe, "register %s: its files were last used %s. Node %s may run the guest, and it must not run twice",
			f.Name, where, other).
			WithHint("If this node was in that cluster, join it again first: then its nodes can be asked. " +
				"Otherwise make sure that no other host runs the guest, and give --confirm-peer-off.")
	}
	return f.label.Epoch, nil
}

// reclaim makes this node the owner of a guest whose owner was removed, or that it owned before it lost its database, whatever
// the state of the guest's files. It does nothing for other guests, or if no other node can say who owns one.
func (r *Registrar) reclaim(ctx context.Context, name string) error {
	g, err := r.Guests.Lookup(name)
	if err != nil {
		return err
	}
	if err := r.checkLockedReplicaStays(g); err != nil {
		return err
	}
	mayBeOurs := g.State().Owner() == "" && len(r.Peers.Reachable()) > 0
	if !mayBeOurs && !r.HasRemovedOwner(g) {
		return nil
	}
	if node := r.OtherNodeWithReplica(g); !mayBeOurs && node != "" && r.Peers.SyncIfReachable(ctx, node) != nil {
		return api.Errorf(api.Unsafe, "remove %s: node %s has its replica, does not answer, and may run it", g.Name(), node).
			WithHint("Wait for that node. If its host is off for good, run `vmctl cluster remove %s --confirm-off`.", node)
	}
	if !mayBeOurs && !r.HasRemovedOwner(g) { // that node has just told of its takeover
		return nil
	}

	defer r.capacity.LockAdmission()()
	f := orphanDir{UnregisteredGuest: api.UnregisteredGuest{UUID: g.ID, Name: g.Name()}, known: g}
	epoch, err := r.lastEpoch(ctx, f, false)
	if err != nil {
		return err
	}

	if !mayBeOurs {
		err = g.GiveUpCopy()
		if err != nil {
			return err
		}
	}
	return r.takeOwnership(ctx, f, g, epoch+2, false)
}

// buildGuest builds and validates the guest that a directory describes. The guest is not registered
// yet, unless another node has sent its record.
func (r *Registrar) buildGuest(ctx context.Context, f orphanDir, name string) (g *guest.Guest, warnings []string, err error) {
	refuse := func(err error) error {
		return api.Errorf(api.Conflict, "register %s: %v", f.Name, err).
			WithHint("The guest's definition is in %s.", filepath.Join(f.Path, records.GuestMetadataFileName))
	}
	g = f.known
	if g == nil {
		spec := f.label.Spec
		if name != "" {
			spec.Name = name
		}
		host, warnNoKVM := r.hardware.For(ctx, spec)
		if spec = spec.WithDefaults(host); spec.UUID != f.UUID {
			return nil, nil, refuse(errors.New("its spec has another uuid"))
		}
		if !r.Peers.IsMember(spec.Recovery.Home) {
			spec.Recovery.Home = r.Node
		}
		if err := spec.ValidateChange(specs.Spec{}, host); err != nil { // validate as a change, because the images that the disks were created from may be gone
			return nil, nil, refuse(err)
		}
		warnNoKVM()
		g = r.Guests.NewGuestFromFiles(spec, f.label.LocalState())
		g.PrepareFirstRecord(func(r *records.Guest) { r.InstantRestore = f.label.InstantRestore })
	}
	spec := g.Spec()
	for _, other := range r.Guests.List() {
		if other.Name() == spec.Name && other.ID != g.ID {
			return nil, nil, api.Errorf(api.Conflict, "register %s: there is another guest of that name on node %s", spec.Name, other.OwnerName()).
				WithHint("Give this one another name with --name.")
		}
	}
	if err := vm.CheckExistingGuestFiles(spec, g.DiskLayout(), g.State().LocalState().Replica, r.Guests.UsedDiskPaths(g.ID)); err != nil {
		return nil, nil, refuse(err)
	}
	if r.Guests.Get(g.ID) == nil {
		if err := r.capacity.Input().CheckNewGuest("register", spec, r.capacity.RAMDir); err != nil {
			return nil, nil, err
		}
	}
	addresses, err := r.capacity.Input().CheckRestoredAddresses("register", spec, nil, true) // only warn of duplicates: the guest already had these MAC addresses
	return g, addresses.Warnings, err
}

// takeOwnership makes this node the owner of a stopped guest.
func (r *Registrar) takeOwnership(ctx context.Context, f orphanDir, g *guest.Guest, epoch uint64, confirmed bool) error {
	// The step keeps the guest from being started until its partner knows its new owner.
	return g.Step(func() error { return r.storeOwnership(ctx, f, g, epoch, confirmed) })
}

// adopt prepares another node's record for this one. An unencrypted host has the secrets only in the guest's directory.
func (f orphanDir) adopt(record *records.Guest) {
	record.Run = false
	if record.LacksSecrets && f.label.UUID != "" {
		*record = record.WithSecretsOf(records.Guest{Spec: f.label.Spec})
	}
}

func (r *Registrar) storeOwnership(ctx context.Context, f orphanDir, g *guest.Guest, epoch uint64, confirmed bool) error {
	record := g.State().Record()
	ctx = context.WithoutCancel(ctx) // must run to completion from here
	unclaim, err := r.topology.Current().ClaimOrphan(ctx, g.Spec())
	if err != nil {
		return err
	}
	defer unclaim()
	if f.known == nil {
		record.Epoch = epoch
		err := r.db.Update(func(tx *store.Tx) error {
			_, err := records.LocalStates.Put(tx, g.ID, g.State().LocalState())
			if err == nil {
				_, err = records.Guests.Create(tx, g.ID, record)
			}
			return err
		})
		if err != nil {
			return err
		}
	} else if err := g.OverruleRecord(f.adopt); err != nil {
		return err
	}
	err = r.topology.AddToLeaseCore(ctx, g, epoch)
	if err != nil && f.known == nil {
		return errors.Join(err, r.db.Update(func(tx *store.Tx) error { return records.Guests.DeleteIfExists(tx, g.ID) }))
	}
	if err != nil {
		return err
	}
	g.SetOwner(ha.NodeID(r.Node), epoch)
	if f.known == nil {
		g.MergeRecord(record)
		r.Guests.Add(g)
		r.Guests.ObserveSeat(g)
		return nil
	}
	if r.canSkipOthers(confirmed) {
		return nil
	}
	return r.topology.Current().ConfirmOwner(ctx, g, epoch)
}
