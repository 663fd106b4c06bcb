package cluster

import (
	"context"
	"fmt"
	"math"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/lease"
	"vmctl/node/model"
	"vmctl/node/records"
)

// Peers is the view of the other nodes that the rest of the agent has, whether they are a pair or more. It is
// safe for concurrent use.
type Peers struct {
	// These parts are for the code that changes the membership.
	Members  *Members
	Syncer   *RecordSyncer
	Monitor  *PeerMonitor
	Presence *Presence

	core        *lease.Driver
	seatPartner func(uuid string) string
	claims      sync.Map // records.Placement by UUID
}

// NewPeers combines the parts. seatPartner returns the partner in a known guest's seat (package ha/seat), or "".
func NewPeers(syncer *RecordSyncer, core *lease.Driver, seatPartner func(uuid string) string) *Peers {
	return &Peers{Members: syncer.members, Syncer: syncer, Monitor: syncer.monitor, Presence: syncer.members.presence, core: core, seatPartner: seatPartner}
}

// Names returns the names of all other nodes.
func (p *Peers) Names() []string { return p.Members.Peers() }

// Any reports whether there is any other node.
func (p *Peers) Any() bool { return p.Members.HasPeers() }

// AllNodes returns the names of all members, including this node. It is empty outside a cluster.
func (p *Peers) AllNodes() (names []string) {
	record, _ := p.Members.MembershipAndTLSIdentity()
	for _, m := range record.Members {
		names = append(names, m.Name)
	}
	return names
}

// Cluster returns the ID and the name of this node's cluster, and reports whether it is in one.
func (p *Peers) Cluster() (id, name string, ok bool) {
	identity := p.Members.Identity()
	if identity == nil {
		return "", "", false
	}
	return identity.Cluster, identity.ClusterName, true
}

// IsMember reports whether the cluster has a node of that name, which may be this one.
func (p *Peers) IsMember(node string) bool {
	_, ok := p.Members.Member(node)
	return ok
}

// IsExpelled reports whether the cluster has removed the named node.
func (p *Peers) IsExpelled(node string) bool { return p.Members.IsExpelled(node) }

// IsRemoved is like Members.IsRemoved.
func (p *Peers) IsRemoved(node string) bool { return p.Members.IsRemoved(node) }

// IsShutOut is like Members.IsShutOut.
func (p *Peers) IsShutOut() bool { return p.Members.IsShutOut() }

// IsRevoked reports whether the present host of the named node is shut out.
func (p *Peers) IsRevoked(node string) bool { return p.Members.Keyring().Pins[node].IsRevoked() }

// PartnerOf returns the node that shares a guest with this one: the node of the guest's replica if this node owns
// the guest, and its owner otherwise. It returns "" if there is none.
func (p *Peers) PartnerOf(uuid string) string {
	if partnerOf := p.AssignedPartners(); partnerOf != nil {
		return partnerOf(uuid)
	}
	peer, _ := p.Members.Peer()
	return peer.Name
}

// AssignedPartners returns the function that looks up each guest's own partner. It returns nil if no partners are
// assigned, because all guests share the only other node.
func (p *Peers) AssignedPartners() func(uuid string) string {
	if !p.Members.IsGrown() {
		return nil
	}
	return func(uuid string) string {
		if claim, ok := p.Claim(uuid); ok {
			return claim.Partner
		}
		return p.seatPartner(uuid)
	}
}

// UsesSeats reports whether each guest has a seat of its own (package ha/seat), which its record names. It follows the
// stored roster, so it never waits for the lease core, and is valid before that is loaded.
func (p *Peers) UsesSeats() bool { return p.Members.IsGrown() }

// BeginClaim marks a UUID as that of a guest that is being created. It fails if the UUID is claimed already.
func (p *Peers) BeginClaim(uuid string) (ok bool) {
	_, isTaken := p.claims.LoadOrStore(uuid, records.Placement{})
	return !isTaken
}

// SetClaim stores where a guest that is being created will be. PartnerOf follows it until EndClaim.
func (p *Peers) SetClaim(uuid string, placement records.Placement) { p.claims.Store(uuid, placement) }

// EndClaim ends the claim of a UUID.
func (p *Peers) EndClaim(uuid string) { p.claims.Delete(uuid) }

// Claim returns the claim of a guest that is being created, and reports whether there is one.
func (p *Peers) Claim(uuid string) (placement records.Placement, ok bool) {
	stored, ok := p.claims.Load(uuid)
	placement, _ = stored.(records.Placement)
	return placement, ok
}

// SupportsFencing reports whether a fence device can be used. It switches off one fixed node, so only a pair can.
func (p *Peers) SupportsFencing() bool { return !p.Members.IsGrown() }

// IsReachable reports whether a message has recently arrived from the named node.
func (p *Peers) IsReachable(node string) bool { return p.core.IsReachable(node) }

// CheckNotTooOld fails for a node that answers, but is refused for its release. Unlike silence, that does not pass by waiting,
// and it proves that the host is on.
func (p *Peers) CheckNotTooOld(node string) error {
	err := p.ProtocolOf(node).Check("node " + node)
	if err == nil || !p.IsReachable(node) {
		return nil
	}
	return model.Errorf(model.Conflict, "%v", err)
}

// Reachable returns the other nodes that answer.
func (p *Peers) Reachable() []string {
	return slices.DeleteFunc(p.Names(), func(node string) bool { return !p.IsReachable(node) })
}

// LastSeen returns when the last message from a node arrived, or the zero Time.
func (p *Peers) LastSeen(node string) time.Time { return p.Presence.LastSeen(node) }

// UnreachableSince returns when the messages of a node last stopped arriving, or the zero Time.
func (p *Peers) UnreachableSince(node string) time.Time {
	return p.Presence.Of(node).LastContactLossTime(time.Now())
}

// AgentStarted returns when this agent started. It has heard from no node before that.
func (p *Peers) AgentStarted() time.Time { return p.Presence.started }

// Silence returns for how long a node has been unreachable, or 0.
func (p *Peers) Silence(node string) time.Duration { return p.Presence.Silence(node) }

// Absence is like Silence, but endless for a revoked host, which is not worth waiting for.
func (p *Peers) Absence(node string) time.Duration {
	silence := p.Silence(node)
	if silence > 0 && p.IsRevoked(node) {
		return math.MaxInt64
	}
	return silence
}

// InstallationOf returns a number that rises whenever a new host takes the node's name.
func (p *Peers) InstallationOf(node string) uint64 {
	member, _ := p.Members.Member(node)
	return member.Installation
}

// Info returns what another node last advertised. It is empty before the first sync.
func (p *Peers) Info(node string) NodeInfo {
	info, _ := p.Syncer.PeerInfo(node)
	return info
}

// KnownInfo is like Info, and reports whether the node has advertised anything yet.
func (p *Peers) KnownInfo(node string) (info NodeInfo, received bool) {
	info, updates := p.Syncer.PeerInfo(node)
	return info, updates != 0
}

// InfoWithSequence is like Info, and also returns how often the node has advertised its info.
func (p *Peers) InfoWithSequence(node string) (info NodeInfo, sequence uint64) {
	return p.Syncer.PeerInfo(node)
}

// InfoOf is like KnownInfo, but also accepts this node's name.
func (p *Peers) InfoOf(node string) (info NodeInfo, received bool) {
	info, updates := p.Syncer.InfoOf(node)
	return info, updates != 0
}

// HighestEpoch returns the highest epoch in any other node's record of a guest, as of the last sync.
func (p *Peers) HighestEpoch(uuid string) uint64 { return p.Syncer.HighestEpoch(uuid) }

// CheckAcceptsGuests returns an error if a node is in maintenance or shut down.
func (p *Peers) CheckAcceptsGuests(node string) error { return p.Monitor.CheckAcceptsGuests(node) }

// DescribeAbsence describes a node's maintenance or shutdown. It returns "" if the node is in service.
func (p *Peers) DescribeAbsence(node string) string {
	return p.Monitor.describeAbsence(node)
}

// DivergedDisks returns the diverged disks that a node last reported for a guest.
func (p *Peers) DivergedDisks(node, uuid string) []records.DivergedDisks {
	return p.Monitor.DivergedDisks(node, uuid)
}

// WithVoterNames replaces the IDs of third votes in a message with the names that users know.
func (p *Peers) WithVoterNames(text string) string { return p.Members.ReplaceWitnessIDsWithNames(text) }

// Dial opens a connection to a node, on the best path that works.
func (p *Peers) Dial(ctx context.Context, node, purpose, guest string, opts wire.Options) (*wire.Conn, error) {
	return p.Members.Dial(ctx, node, purpose, guest, opts)
}

// DialBulk is like Dial, but never uses a path that is reserved for heartbeats.
func (p *Peers) DialBulk(ctx context.Context, node, purpose, guest string, opts wire.Options) (*wire.Conn, error) {
	return p.Members.DialBulk(ctx, node, purpose, guest, opts)
}

// Paths returns the status of each path to a node, in order of preference.
func (p *Peers) Paths(node string) []PathStatus { return p.Members.peerPaths(node) }

// HasBetterPath reports whether replication should leave its connection to remote for another path.
func (p *Peers) HasBetterPath(node string, remote net.Addr) bool {
	return p.Members.HasBetterPath(node, remote)
}

// AnswersProbes reports whether a node's kernel answers the probes of its KernelProber.
func (p *Peers) AnswersProbes(node string) bool { return p.Members.AnswersProbes(node) }

// KernelProber returns a prober of a node's kernel.
func (p *Peers) KernelProber(node string, onSilence func(time.Duration)) KernelProber {
	return KernelProber{
		Addrs:       func() []netip.AddrPort { return p.Members.probeAddrs(node) },
		OnSilence:   onSilence,
		OnAnswering: func(answers bool) { p.Members.setAnswersProbes(node, answers) },
	}
}

// How long a command waits for a sync.
const (
	partnerSyncTimeout = 2 * time.Second
	syncAllTimeout     = 3 * time.Second
	// ThoroughSyncTimeout is for syncs whose result a check depends on, such as that for a duplicate name.
	ThoroughSyncTimeout = 20 * time.Second
)

// TriggerSync requests a sync with every node in the background. It never blocks.
func (p *Peers) TriggerSync() { p.Syncer.TriggerSync() }

// TriggerSyncWith is like TriggerSync for one node.
func (p *Peers) TriggerSyncWith(node string) { p.Syncer.TriggerSyncWith(node) }

// SyncWith exchanges records and state with a node, and returns when each has the other's.
func (p *Peers) SyncWith(ctx context.Context, node string) error { return p.Syncer.SyncWith(ctx, node) }

// SyncIfReachable is like SyncWith, but fails at once if the node is unreachable, and soon if it hangs.
func (p *Peers) SyncIfReachable(ctx context.Context, node string) error {
	if !p.IsReachable(node) {
		return fmt.Errorf("node %s is unreachable", node)
	}
	ctx, cancel := context.WithTimeout(ctx, partnerSyncTimeout)
	defer cancel()
	return p.SyncWith(ctx, node)
}

// SyncAll exchanges records and state with all reachable nodes, and returns those with which that worked. The
// others catch up in the background.
func (p *Peers) SyncAll(ctx context.Context) (synced []string) {
	return p.SyncAllWithin(ctx, syncAllTimeout)
}

// SyncAllWithin is like SyncAll with a custom timeout.
func (p *Peers) SyncAllWithin(ctx context.Context, timeout time.Duration) (synced []string) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return AskAll(p.Reachable(), func(node string) (string, error) {
		err := p.SyncWith(ctx, node)
		if err != nil {
			p.Syncer.log.Info("cannot exchange records with another node", "node", node, "error", err)
			p.TriggerSyncWith(node)
		}
		return node, err
	})
}

// AskAll calls ask for all nodes at once, and returns the answers in the same order. It omits the
// nodes for which ask fails.
func AskAll[T any](nodes []string, ask func(node string) (T, error)) (answers []T) {
	all, failed := make([]T, len(nodes)), make([]error, len(nodes))
	var calls sync.WaitGroup
	for i, node := range nodes {
		calls.Go(func() { all[i], failed[i] = ask(node) })
	}
	calls.Wait()
	for i, answer := range all {
		if failed[i] == nil {
			answers = append(answers, answer)
		}
	}
	return answers
}
