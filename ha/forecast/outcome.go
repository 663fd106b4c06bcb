package forecast

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
)

// Fate is what becomes of a guest in a failure.
type Fate string

// The fates of a guest.
const (
	GoesOn       Fate = "goes-on"
	Resumes      Fate = "resumes"
	Boots        Fate = "boots"
	Migrates     Fate = "migrates"
	Isolated     Fate = "isolated"      // its hosts lose each other, so the tiebreaker decides where it runs
	StaysStopped Fate = "stays-stopped" // the failure does not touch the stopped guest
	Startable    Fate = "startable"     // the stopped guest can be started or cloned on its partner
	Halts        Fate = "halts"         // its lease expires
	Pauses       Fate = "pauses"
	Unreachable  Fate = "unreachable" // it runs, but clients cannot reach it
	StaysDown    Fate = "stays-down"
)

// Outcome is what one failure does to one guest.
type Outcome struct {
	Guest   string
	Failure Failure
	Fate    Fate
	Host    string // the host that decides: the partner in a failover, and otherwise the owner
	Reason  string
	// Lost is set if the guest has a protection level, and does not get what that level promises. Reason then begins with "it".
	Lost bool
	// LacksPrerequisite is set if the guest is lost because its partner lacks something that it needs.
	LacksPrerequisite bool

	brief      string // Reason without quoted errors and advice, if it has any
	isIntended bool   // a user has asked for the risk, so it raises no alarm
}

// Without returns the outcome of a failure for each guest, sorted by name.
func (s Site) Without(f Failure) []Outcome {
	_, unfit := s.shortages()
	outcomes := make([]Outcome, 0, len(s.Guests))
	for _, g := range s.Guests {
		outcomes = append(outcomes, subject{s, g, unfit[g.Name]}.outcome(f))
	}
	slices.SortFunc(outcomes, func(a, b Outcome) int { return cmp.Compare(a.Guest, b.Guest) })
	return outcomes
}

// subject is one guest of a site, for which outcomes are computed.
type subject struct {
	site Site
	Guest
	isUnfit bool // the partner lacks the memory for it
}

func survives(fate Fate, reason string) Outcome { return Outcome{Fate: fate, Reason: reason} }

func lost(fate Fate, reason string) Outcome { return Outcome{Fate: fate, Reason: reason, Lost: true} }

func (o Outcome) withBrief(brief string) Outcome {
	o.brief = brief
	return o
}

func (g subject) outcome(f Failure) Outcome {
	o := g.decide(f)
	o.Guest, o.Failure, o.Host, o.Lost = g.Name, f, cmp.Or(o.Host, g.Owner), o.Lost && g.hasLevel()
	o.LacksPrerequisite = o.Lost && g.LacksPrerequisite
	return o
}

func (g subject) decide(f Failure) Outcome {
	onOwner := f.Part != Witness && f.Host == g.Owner
	onPartner := f.Part != Witness && f.Host == g.Partner
	switch {
	case g.OwnerSilent:
		return lost(StaysDown, g.Down).withBrief(g.DownBrief)
	case g.IsStopping && g.hasLevel() && onOwner && f.Part == Power:
		o := lost(StaysDown, "it still runs after its stop, so it would not fail over")
		o.isIntended = true
		return o
	case onOwner && f.Part == Power:
		return g.failOver()
	case g.Down != "":
		return lost(StaysDown, g.Down).withBrief(g.DownBrief)
	case onOwner && f.Part == Disk:
		return g.withoutDisk()
	case !g.Run:
		return survives(StaysStopped, "it can still be started on "+g.Owner)
	case onOwner && f.Part == Uplink:
		return g.withoutUplink()
	case f.Part == Link && (onOwner || onPartner):
		return g.withoutLink()
	case onPartner && f.Part == Power:
		return g.withoutPartner(f.Host)
	case g.site.Mode == ha.ModeWitness && g.Vote.Name != "" && (f == g.voteFailure() || f == Failure{Power, g.Vote.Host}):
		return g.withoutVote()
	case onPartner && g.hasLevel() && (f.Part == Disk && g.HasDisks || f.Part == Uplink && len(g.Bridges) > 0):
		return survives(GoesOn, "it runs on "+g.Owner+", but would not be protected")
	}
	return survives(GoesOn, "it runs on "+g.Owner)
}

func (g subject) voteFailure() Failure {
	if g.Vote.IsWitness {
		return Failure{Part: Witness}
	}
	return Failure{Power, g.Vote.Name}
}

// failOver returns the outcome if the partner must take the guest over without its owner's help.
func (g subject) failOver() Outcome {
	o := g.takeOver(StaysDown, g.whyNoDecision())
	switch {
	case o.Lost:
	case !g.Run && g.site.host(g.Partner).Maintenance:
		o.Reason = "it could be migrated from " + g.Partner + ", or started or cloned there after its maintenance"
	case !g.Run:
		o.Reason = "it could be started or cloned on " + g.Partner
	case g.site.Mode == ha.ModeFence:
		o.Reason = g.Partner + " would power " + g.Owner + " off first" + o.Reason
	case g.site.Mode == ha.ModePreferredNode:
		o.Reason = "its lease from " + g.Partner + " would expire" + o.Reason
	default:
		o.Reason = g.Partner + " and " + g.Vote.Name + " would vote for it" + o.Reason
	}
	if !o.Lost && g.Run {
		o.Reason += g.etcdNote(g.Owner)
	}
	return o
}

// takeOver returns what the partner would make of the guest. blocked is the guest's fate if it cannot leave its owner, and
// noDecision says why nobody would decide on the failover, if so. The reason of a success consists only of notes.
func (g subject) takeOver(blocked Fate, noDecision string) Outcome {
	partner, gap := g.site.host(g.Partner), ""
	if rank(g.Covers) < rank(g.promise()) {
		gap = g.Gap
	}
	var o Outcome
	fail := func(fate Fate, reason string) {
		if o = lost(fate, cmp.Or(g.Down, reason)); gap != "" && g.Down == "" && gap != reason {
			o.Reason = gap + "; " + reason
		}

		if g.Down != "" {
			o.brief = g.DownBrief
		} else if gap != "" {
			o.brief = g.GapBrief
		}
	}
	switch {
	case rank(g.Covers) == 0 && !g.hasLevel():
		return lost(blocked, "it is not protected")
	case len(g.site.Hosts) < 2:
		return lost(blocked, "it cannot fail over, because "+g.Owner+" has no partner")
	case rank(g.Covers) == 0:
		fail(blocked, g.Gap)
	case partner.ShutDown:
		fail(blocked, "it is replicated, but "+g.Partner+" was shut down on purpose, and cannot take over")
	case partner.CannotStore:
		fail(blocked, "it is replicated, but cannot fail over, because "+g.Partner+" cannot write to its database")
	case g.isUnfit:
		fail(StaysDown, "it would not start on "+g.Partner+", which has too little memory for all guests of "+g.Owner)
	case noDecision != "":
		fail(blocked, "it is replicated, but "+noDecision)
	case g.IsLeft && g.Run:
		fail(StaysDown, "it would stay down after a failover, because its recovery action is leave")
	case gap != "":
		fail(g.arrival(), gap)
	case g.AwaitsDurability && g.promise() == ha.LevelResume:
		fail(g.arrival(), "it would be resumed, but could lose commits, because its output is not held yet")
	case g.hasStaleCheckpoint():
		loss := fmt.Sprintf("it would lose %v of work, because its checkpoints are behind", g.CheckpointAge.Round(time.Second))
		fail(g.arrival(), loss+". `vmctl vm show "+g.Name+"` names the limit")
		if g.Down == "" {
			o.brief = loss
		}
	case g.missingLabel() != "":
		fail(g.arrival(), "it would run on "+g.Partner+", which lacks its host label "+g.missingLabel())
	default:
		o = survives(g.arrival(), g.arrivalNotes())
	}
	o.Host = g.Partner
	return o
}

// arrival returns how the guest would start on its partner.
func (g subject) arrival() Fate {
	switch {
	case !g.Run:
		return Startable
	case min(rank(g.Covers), rank(g.promise())) <= rank(ha.LevelRestart) || len(g.SharedPools) > 0:
		return Boots
	}
	return Resumes
}

func (g subject) arrivalNotes() (notes string) {
	if g.StorageFencing != "" {
		notes += "; " + g.StorageFencing
	}
	if g.site.host(g.Partner).Maintenance {
		notes += "; " + g.Partner + " takes it over although it is in maintenance"
	}
	for _, name := range g.ApartFrom {
		if slices.ContainsFunc(g.site.Guests, func(o Guest) bool { return o.Name == name && o.Run && o.Owner == g.Partner }) {
			notes += "; it would share that host with " + name
		}
	}
	return notes
}

func (g subject) missingLabel() string {
	labels := g.site.host(g.Partner).Labels
	for _, label := range g.HostLabels {
		key, value, _ := strings.Cut(label, "=")
		has, ok := labels[key]
		if !ok || has != value {
			return label
		}
	}
	return ""
}

// etcdNote says what the guest loses with etcd's quorum. No failover needs that quorum, but a new replica does.
func (g subject) etcdNote(failed string) string {
	if !g.hasLevel() || g.site.hasQuorumWithout(failed) {
		return ""
	}
	return "; it would get no new replica, because etcd would have no quorum"
}

// whyNoDecision returns why the tiebreaker would not let the partner take the guest over, or "".
func (g subject) whyNoDecision() string {
	const cannot = "cannot fail over, because "
	mode, partner := g.site.Mode, g.site.host(g.Partner)
	switch {
	case mode == ha.ModePreferredNode && g.Owner == g.site.Bias:
		return cannot + "in bias mode only " + g.site.Bias + " takes guests over"
	case mode == ha.ModeFence && partner.CannotFence:
		return cannot + "the fencing device of " + g.Partner + " does not work"
	case mode == ha.ModeFence, mode == ha.ModePreferredNode:
	case mode != ha.ModeWitness:
		return "without a witness, fencing or bias there is no automatic failover"
	case g.Vote.Name == "":
		return cannot + "its pair has no witness"
	case g.isVoteShutDown():
		return cannot + g.describeVote() + " was shut down"
	case g.Vote.Host == g.Owner:
		return cannot + g.describeVote() + " runs on " + g.Owner + " too"
	case g.Vote.Silent:
		return cannot + g.describeVote() + " does not answer"
	case slices.Contains(partner.NoVoteWith, g.Owner):
		return cannot + g.Partner + " does not reach " + g.describeVote()
	}
	if g.Pending {
		return cannot + "a change of its witness or mode is not in force yet"
	}
	return ""
}

// isVoteShutDown is set before the vote's silence is noticed.
func (g subject) isVoteShutDown() bool { return !g.Vote.IsWitness && g.site.host(g.Vote.Name).ShutDown }

func (g subject) describeVote() string {
	if g.Vote.IsWitness {
		return "the witness " + g.Vote.Name
	}
	return "its witness " + g.Vote.Name
}

// withoutPartner returns the outcome if the owner loses contact with the partner. failed names a host that is off, if any.
func (g subject) withoutPartner(failed string) Outcome {
	switch {
	case g.site.Mode == ha.ModeFence && g.hasLevel() && !g.PartnerSilent && g.site.host(g.Owner).CannotFence:
		return lost(Pauses, "it would pause without "+g.Partner+", because the fencing device of "+g.Owner+" does not work")
	case !g.NeedsLease:
		return survives(GoesOn, "it needs no lease")
	case g.site.Mode == ha.ModeWitness && g.Vote.Name != "" && !g.Vote.Silent && !g.isVoteShutDown() && (failed == "" || failed != g.Vote.Host):
		return survives(GoesOn, g.Vote.Name+" confirms its lease"+g.etcdNote(failed))
	}
	return lost(Halts, "it would freeze without "+g.Partner+", because no voter would be left to confirm its lease")
}

func (g subject) withoutVote() Outcome {
	switch {
	case !g.NeedsLease:
		return survives(GoesOn, "it needs no lease")
	case !g.PartnerSilent:
		return survives(GoesOn, g.Partner+" confirms its lease")
	}
	return lost(Halts, "it would freeze without "+g.describeVote()+", because no voter would be left to confirm its lease")
}

// withoutDisk needs no tiebreaker, because the owner itself gives the guest up.
func (g subject) withoutDisk() Outcome {
	blocked := Pauses
	if !g.Run {
		blocked = StaysDown
	}
	switch {
	case !g.HasDisks && g.Run:
		return survives(GoesOn, "it has no disk")
	case !g.HasDisks:
		return survives(StaysStopped, "it has no disk")
	case g.CommonStorage != "":
		const brief = "it would not survive a failure of its storage"
		return lost(blocked, brief+": "+g.CommonStorage).withBrief(brief)
	}
	o := g.takeOver(blocked, "")
	switch {
	case o.Lost:
	case !g.Run:
		o.Reason = "its replica on " + g.Partner + " is current"
	case len(g.SharedPools) > 0:
		o.Reason = "it would restart on " + g.Partner + " if that node still has the shared storage, and otherwise pause until the storage is back" + o.Reason
	case o.Fate == Boots:
		o.Reason = "it would fail over to its replica on " + g.Partner + o.Reason
	default:
		o.Reason = "it would fail over to its last checkpoint on " + g.Partner + o.Reason
	}
	return o
}

func replicates(p Path) bool { return p.Up && !p.HeartbeatOnly }

func (g subject) withoutUplink() Outcome {
	remaining := slices.DeleteFunc(slices.Clone(g.Paths), func(p Path) bool { return !p.Up || slices.Contains(g.Bridges, p.Interface) })
	brief := "it would be unreachable if " + g.Owner + " lost its uplink"
	stranded := brief + ", because "
	sameBridge := g.Owner + " reaches " + g.Partner + " only through the same bridge"
	switch {
	case len(g.Bridges) == 0:
		return survives(GoesOn, "it has no NIC on a bridge")
	case len(g.site.Hosts) < 2:
		return lost(Unreachable, stranded+"there is no other node")
	case len(remaining) == 0 && !g.PartnerSilent && g.hasLevel():
		return g.isolated(sameBridge + "; if that goes for the witness too, the guest fails over as in `vmctl ha what-if " + g.Owner + "`")
	case g.NoEvacuation != "":
		return lost(Unreachable, stranded+g.NoEvacuation).withBrief(brief)
	case len(remaining) == 0:
		return lost(Unreachable, stranded+sameBridge)
	case !slices.ContainsFunc(remaining, replicates):
		return lost(Unreachable, stranded+"the remaining paths to "+g.Partner+" are reserved for heartbeats")
	}
	reason := fmt.Sprintf("its live migration to %s would start after %v", g.Partner, scheduler.UplinkLossDelay)
	if len(g.SharedPools) > 0 {
		reason += "; if its shared storage is behind the same uplink, see `--failure disk` instead"
	}
	return survives(Migrates, reason)
}

// isolated returns the outcome if the tiebreaker may decide against the owner.
func (g subject) isolated(reason string) Outcome {
	if o := g.failOver(); o.Lost {
		return o
	}
	return survives(Isolated, reason)
}

func (g subject) withoutLink() Outcome {
	paths := slices.Clone(g.Paths)
	if i := slices.IndexFunc(paths, replicates); i >= 0 {
		paths = slices.Delete(paths, i, i+1)
	}
	switch i := slices.IndexFunc(paths, replicates); {
	case !g.hasLevel():
		return survives(GoesOn, "it is not protected, so it needs no link")
	case i >= 0:
		return survives(GoesOn, "replication would continue at "+paths[i].Addr+" after a short resync")
	case slices.ContainsFunc(paths, func(p Path) bool { return p.Up }):
		return survives(GoesOn, "it would not be protected, because the remaining paths are reserved for heartbeats")
	case g.site.Mode == ha.ModeFence && !g.PartnerSilent:
		return g.isolated("there is no second path, so one node would fence the other and run all guests")
	case g.site.Mode == ha.ModePreferredNode && g.Owner != g.site.Bias:
		return g.isolated("there is no second path, so the preferred node would run all guests")
	}
	if o := g.withoutPartner(""); o.Lost {
		return o
	}
	return survives(GoesOn, "it would not be protected, because there is no second path")
}
