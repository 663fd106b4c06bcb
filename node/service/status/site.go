package status

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/ha"
	"vmctl/ha/forecast"
	"vmctl/ha/placement"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/service"
	"vmctl/node/service/storage"
	"vmctl/node/transport"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// viewRedundancy returns the facts that only the owner has about a guest's way out of a failure.
func (s *Viewer) viewRedundancy(ctx context.Context, g *guest.Guest) *api.Redundancy {
	partner := s.Peers.PartnerOf(g.ID)
	r := &api.Redundancy{Partner: partner, PartnerReachable: s.Peers.IsReachable(partner), Lacks: s.lacksOnPartner(g)}
	r.LacksPrerequisite = s.Peers.PartnerLacks(g.Spec()) != ""
	if len(g.Spec().Bridges()) > 0 {
		r.NoEvacuation = s.uplinks.EvacuationBlocker(g)
	}
	for _, p := range s.Peers.Paths(partner) {
		r.Paths = append(r.Paths, api.NetworkPath{Addr: p.Addr, Interface: p.Interface, Up: p.Up, HeartbeatOnly: p.HeartbeatOnly})
	}
	if g.Spec().Protection.Level == specs.ProtectNone {
		return r
	}
	r.ImageDamage = g.State().KnownDamage()
	if core, err := s.core.GuestStatus(ctx, g.ID); err == nil && len(core.Guests) > 0 {
		r.ReplicaCurrent, r.TiebreakerInForce = !core.Guests[0].Outdated, core.Guests[0].TiebreakerInForce
		if core.Cluster.Mode == ha.ModeWitness {
			r.ThirdVote, r.ThirdVoteReachable = s.Peers.WithVoterNames(string(core.Cluster.Witness)), lease.IsVoterReachable(core, core.WitnessLastSeen)
		}
	}
	return r
}

// site collects the facts for package forecast. A guest without a view counts as one whose owner does not answer.
func (s *Service) site(cluster *api.Cluster, views []api.VM) forecast.Site {
	if cluster == nil {
		cluster = &api.Cluster{Members: []api.Member{{Name: s.Node, Reachable: true}}}
	}
	site := siteOf(cluster)
	for i := range site.Hosts {
		h := &site.Hosts[i]
		obstacles := s.Peers.Info(h.Name).FailoverObstacles
		if h.Name == s.Node {
			obstacles, h.Maintenance, h.ShutDown = s.host.failoverObstacles(), s.Self.InMaintenance(), s.Self.IsDown()
		}
		h.NoVoteWith, h.CannotFence, h.CannotStore = obstacles.NoVoteWith, obstacles.CannotFence, obstacles.CannotStore
	}
	byID := map[string]api.VM{}
	for _, v := range views {
		byID[v.UUID] = v
	}
	for _, g := range s.Guests.List() {
		now := g.State()
		spec := now.Record().Spec
		v, ok := byID[g.ID]
		if !ok {
			v = api.VM{
				Name: spec.Name, Owner: string(now.Owner()), Run: now.ShouldRun(), State: api.StateUnknown,
				Protection: api.Protection{Level: spec.Protection.Level, Configured: configuredLevel(now.Record(), spec.Protection.Level)},
			}
		}
		facts := guestFacts(cluster, v, spec, s.StandbyOf(now))
		facts.StorageFencing = storage.DescribeStorageFencing(g, v.Owner)
		if facts.OwnerSilent && s.Peers.CheckNotTooOld(v.Owner) != nil {
			facts.Down, facts.DownBrief = "it cannot be judged, because its owner "+v.Owner+" runs a release of vmctl that is too old", ""
		}
		site.Guests = append(site.Guests, facts)
	}
	return site
}

// siteOf returns a site without guests.
func siteOf(c *api.Cluster) forecast.Site {
	site := forecast.Site{Mode: ha.TiebreakerMode(c.Mode), Bias: c.Bias, HasWitness: c.Witness != nil, Grown: c.Grown}
	if c.Etcd != nil {
		site.Etcd, site.IsEtcdDown = c.Etcd.Members, c.Etcd.Problem != ""
	}
	for _, m := range c.Members {
		site.Hosts = append(site.Hosts, forecast.Host{
			Name: m.Name, Silent: !m.Reachable, Maintenance: m.State == api.MemberMaintenance, ShutDown: m.State == api.MemberDown,
			Capacity: placement.Resources{Memory: m.MemoryBytes, Tmpfs: m.FileBytes}, Labels: m.Labels,
		})
	}
	return site
}

func memberOf(c *api.Cluster, node string) (m api.Member, ok bool) {
	if i := slices.IndexFunc(c.Members, func(m api.Member) bool { return m.Name == node }); i >= 0 {
		return c.Members[i], true
	}
	return m, false
}

// guestFacts describes a guest for package forecast. partner applies unless the owner has named one.
func guestFacts(c *api.Cluster, v api.VM, spec specs.Spec, partner string) forecast.Guest {
	g := forecast.Guest{
		Name: v.Name, Owner: v.Owner, Run: v.Run, Level: ha.ProtectionLevel(cmp.Or(v.Protection.Configured, v.Protection.Level)),
		Reboots: spec.Recovery.Action == specs.RecoverRestart, IsLeft: spec.Recovery.Action == specs.RecoverLeaveStopped,
		OwnerSilent: v.Owner == "" || v.Owner != v.Node, Frozen: v.State == api.StateFrozen, NeedsLease: v.Lease != nil && v.Lease.Required,
		Uses: admission.PlacementResources(spec.ResourceRequirements()), Resident: spec.Protection.ResumesOnFailover(),
		Priority: spec.Recovery.Priority, HostLabels: spec.Recovery.HostLabels, ApartFrom: spec.Recovery.ApartFrom,
		HasDisks:         len(spec.Disks) > 0,
		AwaitsDurability: v.Protection.AwaitsDurability(), IsStopping: !v.Run && v.State == string(vm.StateRunning),
	}
	if v.RPOSeconds != nil && v.State == string(vm.StateRunning) {
		g.CheckpointAge = service.Seconds(*v.RPOSeconds)
		g.Interval = spec.Protection.CheckpointInterval()
	}
	for _, d := range spec.SharedDisks() {
		g.SharedPools = append(g.SharedPools, d.Pool)
	}
	for _, d := range v.Disks {
		g.CommonStorage = cmp.Or(g.CommonStorage, d.Warning)
	}
	for _, nic := range spec.NICs {
		if nic.Type == specs.NICBridge && nic.Network == "" { // a guest-only network has no uplink to lose
			g.Bridges = append(g.Bridges, nic.Bridge)
		}
	}
	if v.Promote != nil && v.Run {
		g.Promotion = &forecast.Promotion{Host: cmp.Or(v.Promote.Node, v.Node), CutOff: v.Promote.CutOff}
	}
	r := v.Redundancy
	if r == nil {
		r = assumeRedundancy(c, v, partner)
	}
	_, isNode := memberOf(c, r.ThirdVote)
	g.Vote = forecast.Vote{Name: r.ThirdVote, IsWitness: c.Witness != nil && !(c.Grown && isNode), Silent: !r.ThirdVoteReachable}
	for _, m := range c.Members {
		if g.Vote.IsWitness && transport.IsSameHost(m.Addr, c.Witness.Addr) {
			g.Vote.Host = m.Name
		}
	}
	g.Partner, g.PartnerSilent, g.Pending, g.NoEvacuation = r.Partner, !r.PartnerReachable, !r.TiebreakerInForce, r.NoEvacuation
	for _, p := range r.Paths {
		g.Paths = append(g.Paths, forecast.Path{Addr: p.Addr, Interface: p.Interface, Up: p.Up, HeartbeatOnly: p.HeartbeatOnly})
	}
	describeReplica(&g, c, v, *r)
	g.Down, g.DownBrief = whyDown(g, v)
	// A stopped guest does not fail over, so it has one copy until its owner returns or a command takes it over.
	if g.OwnerSilent && slices.Contains(v.Actions, api.ActionMigrate) {
		g.DownBrief = g.Down
		g.Down += fmt.Sprintf(". If that host is off, `vmctl migrate %s` moves the stopped guest to its replica on %s", v.Name, g.Partner)
	}
	return g
}

// assumeRedundancy stands in for the facts of an owner that does not answer.
func assumeRedundancy(c *api.Cluster, v api.VM, partner string) *api.Redundancy {
	r := &api.Redundancy{Partner: partner, PartnerReachable: true, TiebreakerInForce: true}
	switch {
	case c.Grown && v.Replica != nil:
		r.ThirdVote, r.TiebreakerInForce = v.Replica.ThirdVote, v.Replica.NoThirdVote == ""
		r.ThirdVoteReachable = !strings.HasSuffix(v.Replica.NoThirdVote, "does not answer")
	case c.Witness != nil: // this node is the partner, and reaches the same witness
		r.ThirdVote, r.ThirdVoteReachable = c.Witness.Name, c.Witness.Reachable
	}
	return r
}

// describeReplica sets the level that a guest's replica supports, and why that may be too little.
func describeReplica(g *forecast.Guest, c *api.Cluster, v api.VM, r api.Redundancy) {
	var replica api.Replica
	if v.Replica != nil {
		replica = *v.Replica
	}
	lacks := cmp.Or(r.Lacks, replica.Lacks)
	g.Covers, g.LacksPrerequisite = ha.ProtectionLevel(v.Covered()), r.LacksPrerequisite
	if v.PID == 0 && v.Redundancy != nil { // nothing writes, so the lease record tells
		if g.Covers = ha.LevelNone; r.ReplicaCurrent && r.PartnerReachable && lacks == "" {
			g.Covers = ha.LevelRestart
		}
	}
	partner, isMember := memberOf(c, g.Partner)
	switch isBootable := g.Covers == ha.LevelRestart; {
	case v.Filling != nil && v.Filling.Protection != "":
		g.Level, g.Covers = ha.ProtectionLevel(v.Filling.Protection), ha.LevelNone
		g.Gap = fmt.Sprintf("it will be protected when its disks are restored (%.0f %% done)", 100*v.Filling.Progress)
	case v.Protection.Pending != "":
		g.Level, g.Covers = ha.ProtectionLevel(v.Protection.Pending), ha.LevelNone
		g.Gap = fmt.Sprintf("it has yet to regain the protection of its backup; `vmctl vm set %s --protection %s` says why", v.Name, g.Level)
	case isBootable && (replica.Bootable || v.PID == 0):
		g.Gap = "it would be booted, not resumed, until its memory is copied to " + g.Partner
	case isBootable:
		g.Gap, g.GapBrief = withCause("it would be booted, not resumed", replica.Trial.Why())
	case g.Covers == ha.LevelResume:
		g.Gap = "it would be resumed, but its network output is not buffered"
	case lacks != "":
		g.Gap = "it would not work on " + g.Partner + ": " + lacks // no brief form, because only the user can supply it
	case !isMember:
		g.Gap = "it is not protected, because it has no partner"
	case g.PartnerSilent && partner.State == api.MemberDown:
		g.Gap = "it is not protected, because " + g.Partner + " was shut down"
	case g.PartnerSilent:
		g.Gap = "it is not protected, because " + g.Partner + " does not answer"
	case replica.Reason != "": // for example, the partner's disk is full
		g.Gap, g.GapBrief = withCause("it is not protected, because its replica on "+g.Partner+" is not complete", replica.Reason)
	case !v.Run:
		g.Gap = "it is stopped, and has no current replica on " + g.Partner
	default:
		g.Gap = "it is not protected, because its replica on " + g.Partner + " is not complete"
	}
	blocksOutput := v.Protection.Level == specs.ProtectFT && v.Protection.Degraded == specs.DegradedBlockOutput
	if blocksOutput && v.State == string(vm.StateRunning) && replica.State != "synced" {
		g.GapBrief = cmp.Or(g.GapBrief, g.Gap)
		g.Gap += fmt.Sprintf(". Its network output is blocked meanwhile; `vmctl vm set %s --degraded run` unblocks it", v.Name)
	}
}

// withCause returns a statement with and without its cause, which may be a chain of errors.
func withCause(statement, cause string) (whole, brief string) {
	return statement + ": " + cause, statement
}

// whyDown returns why a guest does not run although it should, or why its state is unknown, or "". A QEMU that hangs or
// is paused counts only if the guest cannot fail over either.
func whyDown(g forecast.Guest, v api.VM) (whole, brief string) {
	isCovered := g.Covers != ha.LevelNone
	switch {
	case v.Owner == "":
		return "it cannot be judged, because it is not known which node owns it", ""
	case g.OwnerSilent:
		return "it cannot be judged, because its owner " + v.Owner + " does not answer", ""
	case !v.Run && v.Redundancy != nil && v.Redundancy.ImageDamage != "":
		damage := fmt.Sprintf("on %s, %s. `vmctl migrate %s` moves it to its replica", v.Owner, v.Redundancy.ImageDamage, v.Name)
		return withCause("it is intact only on "+g.Partner, damage)
	case !v.Run:
		return "", ""
	case g.Frozen:
		return "it is frozen, because " + v.Reason, "" // which quotes no error
	case v.State == string(vm.StateStopped), v.State == string(vm.StateIOError) && v.Reason != "" && !isCovered:
		return withCause("it does not run", cmp.Or(v.Reason, "it is about to start"))
	case v.State == api.StateUnknown && v.Reason != "" && !isCovered:
		return withCause("it cannot be judged", v.Reason)
	}
	return "", ""
}
