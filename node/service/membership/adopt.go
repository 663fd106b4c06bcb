package membership

import (
	"cmp"
	"context"
	"errors"
	"path/filepath"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/cluster"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/node/vote"
)

// Adopter applies a change of the membership to this node and its lease core.
type Adopter struct {
	service.Base
	core        *lease.Driver
	votes       *vote.Service
	leaseAlarms *LeaseAlarms

	rosterMu task.Mutex // held while this node adopts a roster
	catchUps sync.WaitGroup
}

// NewAdopter returns an Adopter.
func NewAdopter(base service.Base, core *lease.Driver, votes *vote.Service, leaseAlarms *LeaseAlarms) *Adopter {
	return &Adopter{Base: base, core: core, votes: votes, leaseAlarms: leaseAlarms}
}

// LoadCore builds the lease state machine (ha.LeaseCore) from the stored lease records.
func (a *Adopter) LoadCore() error {
	roster := a.Peers.Members.Roster()
	a.setVoterID(roster)
	owned, err := a.core.Load(a.Node, a.Self.Record().Boot, roster.IsActive())
	if err != nil {
		return err
	}
	a.leaseAlarms.delayedAlarms.reset()
	seated := map[string]bool{}
	for _, record := range owned {
		g := a.Guests.Get(seat.Of(record.Guest).UUID)
		isRestored := g != nil && g.State().Record().Epoch > record.Epoch
		if roster.IsActive() && record.Gone && (string(record.Owner) != a.Node || isRestored) {
			continue
		}
		seated[seat.Of(record.Guest).UUID] = true
		a.Guests.KillIfSwitchedOver(record)
		a.Guests.SetOwner(record)
		if err := a.Guests.FinishRemoval(record); err != nil {
			return err
		}
	}
	if roster.IsActive() {
		a.core.SetLeaseDuration(roster.Lease)
	}
	for _, g := range a.Guests.List() {
		if !seated[g.ID] {
			if err := g.Removal.FinishRemovalWithoutLease(); err != nil {
				return err
			}
		}
		if roster.IsActive() && !seated[g.ID] {
			g.LeaveSeat()
		}
		g.WakeWaiters() // trigger each guest's reconcile loop only after all guests are loaded
	}
	return nil
}

func (a *Adopter) setVoterID(roster *records.Roster) {
	if roster != nil {
		a.votes.SetID(vote.InstalledID(a.Node, roster.Installations[a.Node]))
	}
}

// joinBits splits a node's incarnation number, which tells the other voters that the node's
// agent has restarted. The low joinBits bits count agent starts, and the higher bits count joins to
// the cluster.
const joinBits = 32

// reloadCoreAfter calls change on the lease core's goroutine, and then restarts the core from the store
// with a new incarnation number (a count of agent starts). joins is the cluster's count of joins. It
// makes the number higher than any that a node of this name has used: a replacement host would
// otherwise count from one, and the other voters would discard its messages as stale.
func (a *Adopter) reloadCoreAfter(ctx context.Context, joins uint64, change func() error) error {
	var failed error
	err := a.core.WithLeaseStateMachine(ctx, func(*ha.LeaseCore) {
		failed = a.Self.Update(func(r *cluster.LocalNodeRecord) { r.Boot = max(r.Boot, joins<<joinBits) + 1 })
		if failed == nil {
			failed = change()
		}
		if failed == nil {
			failed = a.reloadCore()
		}
	})
	return cmp.Or(err, failed)
}

// reloadCore replaces the lease core with one loaded from the store. It must be called inside
// Core.WithLeaseStateMachine.
func (a *Adopter) reloadCore() error {
	if err := a.LoadCore(); err != nil {
		return err
	}
	a.Alarms.ClearLeaseAlarms()
	a.Peers.Monitor.ResetContacts()
	a.core.Replay()
	return nil
}

// AdoptRoster makes a roster this node's, unless it has a newer one.
func (a *Adopter) AdoptRoster(ctx context.Context, roster *records.Roster) error {
	a.rosterMu.Lock()
	defer a.rosterMu.Unlock()
	old, id := a.Peers.Members.Roster(), a.Peers.Members.Identity()
	if id == nil || !roster.NewerThan(old) || old != nil && !old.Has(a.Node) {
		return nil
	}
	if !roster.Has(a.Node) { // a removed node is not half of the remaining pair
		removed := *roster
		removed.Shrunk, roster = false, &removed
	}
	if err := a.votes.Expel(id.Cluster, roster.Expelled, roster.Installations); err != nil {
		return err
	}
	for _, node := range a.Peers.Names() {
		if member, _ := a.Peers.Members.Member(node); member.Installation < roster.Installations[node] { // this node has missed the removal
			if err := a.Peers.Monitor.Forget(node); err != nil {
				return err
			}
		}
	}
	for _, g := range a.Guests.List() { // a host that takes the partner's name has no replica
		now := g.State()
		isNew := old != nil && old.Installations[now.Partner()] < roster.Installations[now.Partner()]
		if isNew && now.IsOwner() && !now.IsRunning() {
			g.OutdatePeerReplicaAsync(a.core)
		}
	}
	formerPeers, adopt := a.Peers.Names(), func() error { return a.Peers.Members.AdoptRoster(roster) }
	var err error
	if roster.IsActive() == old.IsActive() {
		err = adopt()
	} else {
		err = a.reloadCoreAfter(ctx, 0, adopt)
	}
	if err != nil {
		return err
	}
	a.core.SetLeaseDuration(roster.Lease)
	for _, node := range formerPeers {
		if _, isMember := a.Peers.Members.Member(node); !isMember {
			a.Peers.Monitor.SetContactLost(node, false, "")
			err = errors.Join(err, a.Peers.Monitor.Forget(node))
		}
	}
	a.Peers.TriggerSync()
	return err
}

// catchUpTimeout limits how long a starting agent waits for nodes that may be off.
const catchUpTimeout = 3 * time.Second

// CatchUp learns what has happened in a grown cluster while this agent was down. Until then the node
// takes all others for unreachable, and itself for the owner of guests that have failed over, so it must serve no command.
func (a *Adopter) CatchUp(ctx context.Context) {
	if !a.Peers.Members.IsGrown() || !a.Peers.Members.IsTrusted() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	peers := a.Peers.Names()
	ended := make(chan struct{}, len(peers))
	for _, node := range peers {
		a.catchUps.Go(func() { // a sync with a node that hangs outlasts ctx
			if a.Peers.SyncWith(ctx, node) == nil {
				a.Peers.MarkSeen(node)
			}
			ended <- struct{}{}
		})
	}
	for range peers {
		select {
		case <-ended:
		case <-ctx.Done():
		}
	}
	for _, g := range a.Guests.List() {
		_ = g.Await(ctx, func(s *state.State) bool { return s.Owner() != "" && (!s.IsOwner() || s.HasLease()) })
	}
}

// Wait waits for the syncs that have outlasted CatchUp.
func (a *Adopter) Wait() { a.catchUps.Wait() }

// configure changes the lease core's configuration.
func (a *Adopter) configure(ctx context.Context, change func(*ha.ClusterConfig)) error {
	var cluster ha.ClusterConfig
	if err := a.core.WithLeaseStateMachine(ctx, func(core *ha.LeaseCore) { cluster = core.Status().Cluster }); err != nil {
		return err
	}
	before := cluster
	change(&cluster)
	if cluster == before {
		return nil
	}
	cluster.Gen, cluster.By = cluster.Gen+1, ha.NodeID(a.Node)
	return a.core.SubmitAndWait(ctx, func(id uint64) ha.Event { return ha.SetCluster{ID: id, Cluster: cluster} })
}

// NewRegistry returns the node's client and member of etcd, which is idle until the cluster grows. program is the
// path of this binary.
func NewRegistry(base service.Base, etcd registry.Etcd, adopter *Adopter) *registry.Registry {
	return &registry.Registry{
		Node: base.Node, Dir: filepath.Join(base.StateDir, "etcd"), Etcd: etcd, Log: base.Log,
		Cluster: base.Peers.Members, Adopt: adopter.AdoptRoster, Silence: memberAbsence(base),
	}
}
