package status

import (
	"context"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/forecast"
	"vmctl/ha/placement"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

const (
	// alarmNotProtected is active while a guest with a protection level would not survive a single failure.
	alarmNotProtected = "not-protected"
	// alarmWouldNotFit is active while a node could not take over the guests of a failed one.
	alarmWouldNotFit = "would-not-fit"
	// alarmPeerLacks is active while the partner lacks something that a running guest needs there, such as a bridge,
	// and while the guest runs on a host that lacks its MTU.
	alarmPeerLacks = "peer-lacks"

	// The pause between two judgements grows with the number of guests, which keeps their share of a CPU constant.
	judgementInterval = time.Second
	intervalPerGuest  = 10 * time.Millisecond
)

// WatchProtection raises the alarms that follow from the verdict, until ctx is done. It asks no other node and no QEMU: each
// node answers for its own guests, and for those whose owner it does not reach.
func (s *Service) WatchProtection(ctx context.Context) {
	var watch forecast.Watch
	var etcdWatch forecast.EtcdWatch
	for wait.Sleep(ctx, judgementInterval+time.Duration(len(s.Guests.List()))*intervalPerGuest) {
		s.updateFailoverObstacles(ctx)
		var cluster *api.Cluster
		if view, err := s.reporter.Cluster(ctx); err == nil {
			cluster = &view
		}
		var views []api.VM
		isOurs, isRunning := map[string]bool{}, map[string]bool{}
		for _, g := range s.Guests.List() {
			if g.IsOwner() && mayHaveLevel(g) {
				views = append(views, s.viewer.viewBrief(ctx, g, stateFromLease))
			}
			isOurs[g.Name()], isRunning[g.Name()] = g.IsOwner() || !s.Peers.IsReachable(g.OwnerName()), g.IsRunning()
		}
		site := s.site(cluster, views)
		if ctx.Err() != nil { // the facts are incomplete
			return
		}
		verdict := site.Judge()
		s.noteProtected(views, verdict.Risks)
		risks := slices.DeleteFunc(verdict.Risks, func(o forecast.Outcome) bool { return !isOurs[o.Guest] })
		isStanding := s.hasAlarm(alarmNotProtected)
		text := watch.Alarm(time.Now(), risks, isStanding)
		etcdText := etcdWatch.Alarm(time.Now(), verdict.EtcdRisk, isStanding)
		if text == "" && len(views) > 0 {
			text = etcdText
		}
		s.Alarms.RaiseOrClear(alarmNotProtected, "", text != "", text)
		s.updateCapacityAlarm(site, verdict.Shortages)
		s.updatePrerequisiteAlarms(slices.DeleteFunc(risks, func(o forecast.Outcome) bool { return !o.LacksPrerequisite || !isRunning[o.Guest] }))
	}
}

func (s *Service) noteProtected(views []api.VM, risks []forecast.Outcome) {
	isAtRisk := map[string]bool{}
	for _, risk := range risks {
		isAtRisk[risk.Guest] = true
	}

	protected := map[string]bool{}
	for _, v := range views {
		protected[v.UUID] = !isAtRisk[v.Name]
	}
	s.protected.Store(&protected)
}

// IsProtected reports whether WatchProtection has last found that a guest of this node would survive any single failure.
func (s *Service) IsProtected(uuid string) bool {
	protected := s.protected.Load()
	return protected != nil && (*protected)[uuid]
}

func mayHaveLevel(g *guest.Guest) bool {
	_, isPending := g.State().Record().PendingProtection()
	return g.Spec().Protection.Level != specs.ProtectNone || isPending
}

// stateFromLease is a stateQuery that tells only whether the guest is frozen.
func stateFromLease(_ context.Context, _ *state.Machine, v *api.VM) {
	if v.State = string(vm.StateRunning); v.Lease != nil && v.Lease.Required && v.Lease.RemainingSeconds <= 0 {
		v.State = api.StateFrozen
	}
}

func (s *Service) hasAlarm(kind string) bool {
	return slices.ContainsFunc(s.Alarms.List(), func(a api.Alarm) bool { return a.Kind == kind })
}

// updateCapacityAlarm leaves the alarm alone while a node has not reported its capacity, as after a restart of the agent.
func (s *Service) updateCapacityAlarm(site forecast.Site, shortages []forecast.Shortage) {
	sizes := func(r placement.Resources) specs.ResourceRequirements {
		return specs.ResourceRequirements{Memory: specs.Size(r.Memory), TmpfsMemory: specs.Size(r.Tmpfs)}
	}
	var texts []string
	for _, short := range shortages {
		texts = append(texts, admission.FailoverShortageText(short.Host, sizes(short.Need), sizes(short.Capacity)))
	}
	isUnknown := len(site.Hosts) > 1 && slices.ContainsFunc(site.Hosts, func(h forecast.Host) bool { return h.Capacity.Memory == 0 })
	if len(texts) > 0 || !isUnknown {
		s.Alarms.RaiseOrClear(alarmWouldNotFit, "", len(texts) > 0, strings.Join(texts, "; ")+": some of these guests would not start")
	}
}

func (s *Service) updatePrerequisiteAlarms(risks []forecast.Outcome) {
	texts := map[string]string{}
	for _, risk := range risks {
		texts[risk.Guest] = risk.Sentence()
	}
	for _, g := range s.Guests.List() {
		loss := g.State().Record().BootMTUs.LossOn(s.Peers.Offer(), g.Spec(), g.NodeName())
		if loss != "" && g.IsRunning() {
			texts[g.Name()] = g.Name() + " does not work fully on " + g.NodeName() + ", where it runs: " + loss
		}
	}

	for name, text := range texts {
		s.Alarms.RaiseOrClear(alarmPeerLacks, name, true, text)
	}
	for _, alarm := range s.Alarms.List() {
		if alarm.Kind == alarmPeerLacks && texts[alarm.VM] == "" {
			s.Alarms.RaiseOrClear(alarmPeerLacks, alarm.VM, false, "")
		}
	}
}

// updateFailoverObstacles tells the other nodes what would keep this one from taking their guests over.
func (s *Service) updateFailoverObstacles(ctx context.Context) {
	pairs, err := s.core.Pairs(ctx)
	if err != nil {
		return
	}
	now := cluster.FailoverObstacles{CannotFence: s.hasAlarm("fence-unverified"), CannotStore: s.hasAlarm(string(ha.AlarmStorage))}
	for _, pair := range pairs {
		// A voter that was never seen may have been chosen a moment ago.
		isSilent := pair.WitnessLastSeen != 0 && !lease.IsVoterReachable(pair.LeaseCoreStatus, pair.WitnessLastSeen)
		if len(pair.Guests) > 0 && (isSilent || hasNodeAlarm(pair.LeaseCoreStatus, ha.AlarmWitnessLost)) {
			now.NoVoteWith = append(now.NoVoteWith, s.Peers.PartnerOf(string(pair.Guests[0].Guest)))
		}
	}
	slices.Sort(now.NoVoteWith)
	before := s.host.failoverObstacles()
	if !slices.Equal(now.NoVoteWith, before.NoVoteWith) || now.CannotFence != before.CannotFence || now.CannotStore != before.CannotStore {
		s.host.obstacles.Store(&now)
		s.Peers.TriggerSync()
	}
}
