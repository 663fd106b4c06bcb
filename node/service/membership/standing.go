package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/lease"
	"vmctl/node/task"
	"vmctl/node/transport/lineage"
)

const (
	// alarmRefused is active on a host whose state directory the cluster does not accept, and on the nodes that refuse it
	// or a voter that is too old.
	alarmRefused = "host-refused"
	// A refused host calls the other nodes at reminderInterval, which keeps their alarm active for refusalMemory.
	reminderInterval, refusalMemory = 10 * time.Second, 30 * time.Second
	// confirmationGrace is how long a moved state directory may await its confirmation without an alarm.
	confirmationGrace = 10 * time.Second
)

// leasesIfTrusted withholds every lease from a host that is shut out or may be a copy, so that it starts no guest.
type leasesIfTrusted struct {
	lease.GuestActionHandler
	peers *cluster.Peers
}

// GuestActions returns the receiver of the lease core's decisions about guests.
func (s *Service) GuestActions() lease.GuestActionHandler {
	return leasesIfTrusted{s.Guests, s.Peers}
}

func (l leasesIfTrusted) RenewLease(renewal ha.RenewLease) {
	if l.peers.IsTrusted() {
		l.GuestActionHandler.RenewLease(renewal)
	}
}

// TakeOver brings the first lease of an epoch.
func (l leasesIfTrusted) TakeOver(failover ha.TakeOver) {
	if l.peers.IsTrusted() {
		l.GuestActionHandler.TakeOver(failover)
	}
}

// MayFence reports whether this node may power off its peer.
func (s *Service) MayFence() bool { return s.Peers.IsTrusted() }

// WatchStanding keeps guests off a host that is shut out, has a moved one confirmed, and raises the alarm about both, until ctx is done.
func (s *Service) WatchStanding(ctx context.Context) {
	members := s.Peers.Members
	defer task.Start(ctx, members.Gate().Run)()
	defer task.Start(ctx, s.callWhileInDoubt)()
	defer task.Start(ctx, s.askWitnessWhileInMinority)()

	ticker := time.NewTicker(watchInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
		case <-members.Refused():
		case <-ctx.Done():
			return
		}

		if members.IsShutOut() {
			s.stopGuests()
			s.storeShutOut(ctx)
		}
		s.forgetOverrides()
		text := s.describeRefusals(ctx, members.Gate().Standing())
		s.Alarms.RaiseOrClear(alarmRefused, "", text != "", text)
	}
}

// forgetOverrides relies on the heartbeats, which tell a host that has returned of each promotion.
func (s *Service) forgetOverrides() {
	for _, node := range s.Peers.Reachable() {
		err := s.Peers.Members.SetOverridden(node, false)
		if err != nil {
			s.Log.Warn("cannot store that a node has returned; will retry", "node", node, "error", err)
		}
	}
}

// storeShutOut makes a refusal outlast a boot, after which this host may reach nobody. A node that was off during its removal
// gets no newer roster, so it removes itself from its own.
func (s *Service) storeShutOut(ctx context.Context) {
	members := s.Peers.Members
	err := members.Gate().Flush()

	roster := members.Roster()
	if members.IsSelfExpelled() && roster.IsActive() && roster.Has(s.Node) {
		next := *roster
		next.Version++
		next.Expel(s.Node)
		err = errors.Join(err, s.adopter.AdoptRoster(ctx, &next))
	}
	if err != nil && ctx.Err() == nil {
		s.Log.Warn("cannot store that the cluster refuses this host; will retry", "error", err)
	}
}

func (s *Service) stopGuests() {
	for _, g := range s.Guests.List() {
		if now := g.State(); now.IsOwner() && (now.HasLease() || now.Machine() != nil) {
			s.Guests.Yield(ha.GiveUpOwnership{Guest: ha.GuestID(g.ID), Epoch: now.Epoch(), Owner: now.Owner()})
		}
	}
}

// callVoters shows this node's lineage to every other node and to the witness. It returns those that have nothing against it,
// and whether that is all of them. A single one may be all that the original of a clone needs for its leases.
func (s *Service) callVoters(ctx context.Context) (confirmed []string, isUnanimous bool) {
	voters := s.Peers.Names()
	witness, err := currentWitness(ctx, s.Peers.Members, s.core)
	if err != nil {
		return nil, false
	}
	if witness != "" {
		voters = append(voters, witness)
	}
	confirmed = cluster.AskAll(voters, func(voter string) (string, error) { return voter, s.Peers.Members.Probe(ctx, voter) })
	return confirmed, len(confirmed) == len(voters)
}

func (s *Service) callWhileInDoubt(ctx context.Context) {
	members := s.Peers.Members
	var asking sync.WaitGroup
	asking.Go(func() { s.askWitnessAfterBoot(ctx) })
	s.callVoters(ctx)
	asking.Wait()
	members.Gate().EndVetting()

	var calledAt time.Time
	doubtedAt := time.Now()
	task.Every(ctx, watchInterval, func() {
		standing := members.Gate().Standing()
		if standing == lineage.Trusted || standing.IsFinal() && time.Since(calledAt) < reminderInterval {
			return
		}
		calledAt = time.Now()
		confirmed, isUnanimous := s.callVoters(ctx)
		if !isUnanimous {
			doubtedAt = time.Now()
		}
		if members.Gate().Standing() != lineage.Moved || time.Since(doubtedAt) < s.core.LeaseDuration() { // the original's last lease
			return
		}
		trust := func() error { members.Gate().ChangeStanding(lineage.Trusted); return nil }
		if s.adopter.reloadCoreAfter(ctx, 0, trust) == nil { // a new core grants the withheld leases again
			s.Journal.Record(events.Info, "state-moved", "",
				"the state directory was moved, and is the latest according to "+s.Peers.WithVoterNames(strings.Join(confirmed, ", ")))
			s.Peers.TriggerSync()
		}
	})
}

func (s *Service) describeRefusals(ctx context.Context, own lineage.Standing) string {
	wayBack := fmt.Sprintf(", so it does not vote and runs no guest. If no other host is node %s, run `vmctl cluster remove %[1]s --confirm-off` "+
		"on a member, and join again. Otherwise run `vmctl cluster leave` here", s.Node)
	switch {
	case own == lineage.Copied:
		return "this host is a clone of node " + s.Node + ", or was restored from an older copy of its state directory" + wayBack
	case own == lineage.Replaced:
		return "this host was removed or replaced as node " + s.Node + ", or revoked" + wayBack
	case s.Peers.Members.IsRefusedByWitness():
		return s.describeWitnessRefusal()
	case own == lineage.Moved && s.Peers.Presence.Uptime() > confirmationGrace:
		return "this node's state directory was copied or is in another machine, so it may be a clone. " +
			"The node does not vote and runs no guest until all other nodes and the witness have confirmed that no later copy has run"
	}
	texts := s.describeTooOld(ctx)
	for _, refusal := range s.Peers.Members.RecentRefusals(refusalMemory) {
		if name := s.Peers.WithVoterNames(refusal.Name); refusal.Why == lineage.Replaced {
			texts = append(texts, "the former host of "+name+" is running, and is refused")
		} else {
			texts = append(texts, "a host that uses the name "+name+" is refused, because it is a clone or was restored from an older copy")
		}
	}
	slices.Sort(texts)
	return strings.Join(texts, "; ")
}

// describeTooOld names the nodes and the witness that are refused for their release.
func (s *Service) describeTooOld(ctx context.Context) (texts []string) {
	for _, node := range s.Peers.Names() {
		err := s.Peers.ProtocolOf(node).Check("node " + node)
		if err != nil {
			texts = append(texts, err.Error())
		}
	}

	record, _ := s.Peers.Members.MembershipAndTLSIdentity()
	for _, witness := range record.Witnesses {
		err := s.Peers.ProtocolOf(witness.ID).Check("the witness " + witness.Name)
		if err == nil {
			continue
		}
		current, _ := currentWitness(ctx, s.Peers.Members, s.core)
		if current == witness.ID {
			texts = append(texts, err.Error())
		}
	}
	return texts
}
