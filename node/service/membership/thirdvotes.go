package membership

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/node/vote"
	"vmctl/vm/wait"
)

const (
	// voterPatience is how long a third vote may be unreachable before its pairs choose another. It
	// outlasts the restart of an agent.
	voterPatience = 5 * time.Second
	sweepInterval = 20 * time.Second
	// partnerFreshness is how recently the partner must have been heard for a change of the third vote,
	// which a dead partner could not confirm. It spans two heartbeats.
	partnerFreshness = 500 * time.Millisecond
)

// ThirdVotes gives each pair of this node a third vote and the cluster's lease duration, and has the
// voters forget ended seats. It needs no etcd.
type ThirdVotes struct {
	service.Base
	core *lease.Driver

	witnessSeen atomic.Value // the time.Time at which the witness last answered
	endedSeats  atomic.Int64
}

// NewThirdVotes returns a ThirdVotes.
func NewThirdVotes(base service.Base, core *lease.Driver) *ThirdVotes {
	return &ThirdVotes{Base: base, core: core}
}

// Run maintains the pairs until ctx is done. Unless the cluster has grown, it only sweeps the witnesses.
func (t *ThirdVotes) Run(ctx context.Context) {
	defer task.Start(ctx, t.sweepWitnesses)()
	t.Peers.Members.AwaitRoster(ctx)
	defer task.Start(ctx, t.sweepVoters)()
	defer task.Start(ctx, t.watchSpareWitness)()
	task.Every(ctx, watchInterval, func() {
		roster := t.Peers.Members.Roster() // once, because this node may leave the cluster at any time
		if !roster.IsActive() {
			return
		}
		pairs, _ := t.core.Pairs(ctx)
		ended := 0
		for _, pair := range pairs {
			if ended += pair.EndedSeats; t.Peers.Members.IsExpelled(pair.Partner) {
				_ = t.core.DropPair(ctx, pair.Partner) // repeated in the next round
			} else if len(pair.Guests) > 0 {
				t.noteWitness(roster, pair.LeaseCoreStatus)
				_ = t.Configure(ctx, pair.Partner) // the lease core raises an alarm if it cannot store
			}
		}
		t.endedSeats.Store(int64(ended))
	})
}

// EndedSeats returns how many lease records of former seats and removed guests this node still has.
func (t *ThirdVotes) EndedSeats() int { return int(t.endedSeats.Load()) }

func (t *ThirdVotes) noteWitness(roster *records.Roster, pair ha.LeaseCoreStatus) {
	if voter, _ := vote.Voter(pair.Cluster.Witness); voter == roster.Witness && lease.IsVoterReachable(pair, pair.WitnessLastSeen) {
		t.witnessSeen.Store(time.Now())
	}
}

// witnessSilence returns the time since the cluster's witness last answered. A witness that no pair
// uses is asked only once per sweepInterval.
func (t *ThirdVotes) witnessSilence() (silence time.Duration, isReachable bool) {
	seen, _ := t.witnessSeen.Load().(time.Time)
	silence = time.Since(seen)
	return silence, silence < sweepInterval+voterPatience
}

// Configure gives the pair with a partner a working third vote, if it has none, and the cluster's lease duration.
func (t *ThirdVotes) Configure(ctx context.Context, partner string) error {
	roster := t.Peers.Members.Roster()
	if !roster.IsActive() {
		return nil
	}
	var before, after ha.NodeID
	situation := t.situation(roster, partner)
	err := t.core.ConfigurePair(ctx, partner, func(config *ha.ClusterConfig) {
		if before = config.Witness; t.Node < partner || config.Mode == ha.ModeNone { // one node decides, or they could undo each other's changes
			config.Lease = roster.Lease
		}
		if after = situation.choose(config.Witness); after != before {
			if config.Mode, config.Witness = ha.ModeWitness, after; after == "" {
				config.Mode = ha.ModeNone
			}
		}
	})
	if err == nil && before != "" && after != before {
		t.Journal.Record(events.Info, "third-vote-changed", "", t.Peers.Members.ReplaceWitnessIDsWithNames(
			"the witness of the pair with "+partner+" is now "+cmp.Or(string(after), "missing")+" instead of "+string(before)))
	}
	return err
}

// voterSituation is what a node knows when it chooses the third vote of one pair.
type voterSituation struct {
	pair             string // both names, sorted
	isPartnerPresent bool
	isPartnerRemoved bool
	usable           []string // nodes, and the witness's ID, that answer and are in service
	tolerated        []string // those that have only just stopped answering
	existing         []string
	witness          string
	isWitnessShared  bool // the witness runs on the host of one of the two nodes
	installations    map[string]uint64
}

func (t *ThirdVotes) situation(roster *records.Roster, partner string) voterSituation {
	s := voterSituation{
		pair:             min(t.Node, partner) + "/" + max(t.Node, partner),
		isPartnerPresent: time.Since(t.Peers.LastSeen(partner)) < partnerFreshness, witness: roster.Witness,
		installations: roster.Installations, isWitnessShared: t.hostsWitness(t.Node, roster) || t.hostsWitness(partner, roster),
	}
	s.isPartnerRemoved = t.Peers.IsRemoved(partner)
	patience := voterPatience
	if t.Node > partner { // the partner acts first, if it has lost the voter too
		patience *= 2
	}
	for _, node := range t.Peers.Names() {
		if node == partner {
			continue
		}
		s.existing = append(s.existing, node)
		if silence, inService := t.Peers.Silence(node), t.Peers.CheckAcceptsGuests(node) == nil; inService && silence == 0 {
			s.usable = append(s.usable, node)
		} else if inService && silence < patience {
			s.tolerated = append(s.tolerated, node)
		}
	}
	if s.witness != "" {
		s.existing = append(s.existing, s.witness)
		if _, isReachable := t.witnessSilence(); isReachable {
			s.usable = append(s.usable, s.witness)
		} else if t.Peers.Presence.Uptime() < sweepInterval+patience {
			s.tolerated = append(s.tolerated, s.witness)
		}
	}
	return s
}

// hostsWitness reports whether a node has the IP address or host name of the witness.
func (t *ThirdVotes) hostsWitness(node string, roster *records.Roster) bool {
	record, _ := t.Peers.Members.MembershipAndTLSIdentity()
	witness, _ := record.Witness(ha.NodeID(roster.Witness))
	return transport.IsSameHost(witness.Addr, t.Peers.Members.AddrOf(node))
}

// choose returns the pair's third vote, given its current one. A pair keeps a voter that works. While
// the partner is silent it keeps any voter, because that one must decide where the partner's guests run, unless both were removed.
func (s voterSituation) choose(current ha.NodeID) ha.NodeID {
	voter, _ := vote.Voter(current)
	if _, isGrown := vote.Voter(current); isGrown && current != s.idOf(voter) { // an earlier host of that name
		voter = ""
	}
	if s.isWitnessShared && voter == s.witness && slices.ContainsFunc(s.usable, func(other string) bool { return other != voter }) {
		voter = "" // one failure would take two votes
	}
	isAwaited := !s.isPartnerPresent && (!s.isPartnerRemoved || slices.Contains(s.existing, voter))
	if current != "" && (isAwaited || slices.Contains(s.usable, voter) || slices.Contains(s.tolerated, voter)) {
		return current
	}
	candidates := s.usable
	if len(candidates) == 0 && slices.Contains(s.existing, voter) {
		return current
	} else if len(candidates) == 0 {
		candidates = s.existing
	}
	if len(candidates) == 0 {
		return ""
	}
	// Both nodes choose alike, and the pairs spread over the hosts. The witness is the last resort.
	return s.idOf(slices.MaxFunc(candidates, func(a, b string) int { return cmp.Compare(s.rank(a), s.rank(b)) }))
}

func (s voterSituation) idOf(voter string) ha.NodeID {
	return vote.InstalledID(voter, s.installations[voter])
}

func (s voterSituation) rank(voter string) uint64 {
	if voter == s.witness {
		return 0
	}
	return xxhash.Sum64String(s.pair+"/"+voter) | 1
}

// sweepVoters tells each voter regularly which of its records this node has retired.
func (t *ThirdVotes) sweepVoters(ctx context.Context) {
	task.ForEachOn(ctx, t.Peers.Members.Changed, func() []string {
		roster := t.Peers.Members.Roster()
		if !roster.IsActive() {
			return nil
		}
		if roster.Witness != "" {
			return append(t.Peers.Names(), roster.Witness)
		}
		return t.Peers.Names()
	}, func(ctx context.Context, voter string) {
		for ; ctx.Err() == nil; wait.Sleep(ctx, sweepInterval) {
			if roster := t.Peers.Members.Roster(); roster.IsActive() && t.sweep(ctx, roster, voter) == nil && voter == roster.Witness {
				t.witnessSeen.Store(time.Now())
			}
		}
	})
}

// The witnesses are swept after the agent's start and after a change of the tiebreaker, at intervals that double between these limits.
const firstWitnessSweep, lastWitnessSweep = 5 * time.Second, 7 * 24 * time.Hour

// sweepWitnesses has all witnesses that the cluster has ever had forget what it no longer needs of them.
func (t *ThirdVotes) sweepWitnesses(ctx context.Context) {
	type tiebreaker struct {
		isGrown bool
		witness string
	}
	var last tiebreaker
	delay, since := firstWitnessSweep, time.Now()
	task.Every(ctx, time.Second, func() {
		record, _ := t.Peers.Members.MembershipAndTLSIdentity()
		if len(record.Witnesses) == 0 || !t.Peers.Members.HasPeers() {
			return
		}
		witness, err := currentWitness(ctx, t.Peers.Members, t.core)
		now, roster := tiebreaker{record.Roster.IsActive(), witness}, record.Roster
		if err == nil && now != last {
			last, delay, since = now, firstWitnessSweep, time.Now()
		}
		if time.Since(since) < delay || delay > lastWitnessSweep {
			return
		}
		if !now.isGrown {
			roster = &records.Roster{}
		}
		for _, w := range record.Witnesses {
			_ = t.sweep(ctx, roster, w.ID) // a former witness may be gone
		}
		delay *= 2
	})
}

// currentWitness returns the ID of the cluster's witness, or "".
func currentWitness(ctx context.Context, members *cluster.Members, core *lease.Driver) (string, error) {
	if roster := members.Roster(); roster.IsActive() {
		return roster.Witness, nil
	}
	status, err := core.GuestStatus(ctx, "")
	if status.Cluster.Mode != ha.ModeWitness {
		return "", err
	}
	return string(status.Cluster.Witness), err
}

func (t *ThirdVotes) sweep(ctx context.Context, roster *records.Roster, voter string) error {
	conn, err := t.Peers.Members.DialThirdVote(ctx, voter, vote.PurposeSweep, "")
	if err != nil {
		return err
	}
	defer conn.Close()
	return vote.Sweep(conn, roster.Expelled, roster.Installations, func(held []vote.Seat) (retired []vote.Seat) {
		var ids []ha.GuestID
		for _, s := range held {
			if id := seat.Of(s.ID); s.HasEnded && t.Guests.Get(id.UUID) == nil { // the record of an existing guest raises its floor
				_ = t.core.Retire(ctx, id) // repeated in the next sweep
			}
			ids = append(ids, s.ID)
		}
		answers, _ := t.core.Retired(ctx, ids)
		for i, isRetired := range answers {
			if isRetired {
				retired = append(retired, held[i])
			}
		}
		return retired
	}, func() ([]ha.GuestID, error) { return t.core.ReliesOn(ctx, ha.NodeID(voter)) })
}
