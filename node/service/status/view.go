package status

import (
	"cmp"
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/clock"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/membership"
	"vmctl/node/service/storage"
	"vmctl/node/service/topology"
	"vmctl/node/service/uplinks"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/network"
	"vmctl/vm/qga"
	"vmctl/vm/specs"
)

// Viewer describes guests.
type Viewer struct {
	service.Base
	core         *lease.Driver
	planner      *guest.StartPlanner
	storage      *storage.Service
	diverged     *storage.Diverged
	uplinks      *uplinks.Advisor
	topology     *topology.Service
	reporter     *membership.Reporter
	backupStatus func(uuid string) *api.GuestBackup // returns nil for a guest without backups
	otherSites   Copies
}

// Copies describes the guests that are replicated with other sites.
type Copies interface {
	Copies() []api.DRGuest
	// CopyOf returns nil for a guest that is not replicated.
	CopyOf(uuid string) *api.DRGuest
}

// NewViewer returns a Viewer.
func NewViewer(base service.Base, core *lease.Driver, planner *guest.StartPlanner, storage *storage.Service, diverged *storage.Diverged,
	uplinks *uplinks.Advisor, topology *topology.Service, reporter *membership.Reporter, backupStatus func(uuid string) *api.GuestBackup,
	otherSites Copies,
) *Viewer {
	return &Viewer{
		Base: base, core: core, planner: planner, storage: storage, diverged: diverged, uplinks: uplinks, topology: topology,
		reporter: reporter, backupStatus: backupStatus, otherSites: otherSites,
	}
}

// guestAddresses returns the IP addresses at which a guest can be reached, IPv4 first. It prefers
// those reported by the guest agent, and falls back to the cloud-init configuration and this host's
// neighbour table.
func guestAddresses(spec specs.Spec, reported []qga.NIC) (addresses []string) {
	var found []netip.Addr
	for _, nic := range spec.NICs {
		if nic.Type == specs.NICUser {
			continue // not reachable from outside
		}
		for _, agentNIC := range reported {
			if strings.EqualFold(agentNIC.MAC, nic.MAC) {
				found = append(found, agentNIC.Addresses...)
			}
		}
	}
	if len(found) == 0 {
		for _, text := range spec.CloudInit.StaticAddresses() {
			if address, err := netip.ParseAddr(text); err == nil {
				found = append(found, address)
			}
		}
		for _, nic := range spec.NICs {
			found = append(found, network.NeighbourIPs(nic.MAC)...)
		}
	}
	slices.SortStableFunc(found, func(a, b netip.Addr) int { return a.BitLen() - b.BitLen() })
	for _, address := range found {
		if text := address.String(); address.IsGlobalUnicast() && !slices.Contains(addresses, text) {
			addresses = append(addresses, text)
		}
	}
	return addresses
}

// viewDevices describes a guest's devices. attached is nil unless the guest runs on this node.
func viewDevices(spec specs.Spec, attached *map[string]error) (list []api.GuestDevice) {
	for _, d := range spec.Devices {
		view := api.GuestDevice{Name: d.Name, Type: string(d.Type), Required: d.Required}
		if attached != nil {
			problem, known := (*attached)[d.Name]
			if view.Attached = known && problem == nil; problem != nil {
				view.Problem = events.JoinLines(problem.Error())
			}
		}
		if d.Name != "" {
			list = append(list, view)
		}
	}
	return list
}

// viewInstantRestore returns the progress of the guest's instant restore, or nil if its disks are
// complete.
func viewInstantRestore(now state.State) *api.InstantRestoreProgress {
	restore := now.Record().InstantRestore
	if restore == nil || restore.Complete {
		return nil
	}
	view := &api.InstantRestoreProgress{Place: restore.Target, Backup: restore.Backup, Progress: now.InstantRestoreProgress()}
	if level := restore.Protection.Level; level != specs.ProtectNone {
		view.Protection = level
	}
	return view
}

// View describes a guest as this node sees it.
func (s *Viewer) View(ctx context.Context, g *guest.Guest) api.VM {
	v := s.viewBrief(ctx, g, queryState)
	s.storage.MeasureDisks(ctx, g.Spec(), v.Disks)
	if now := g.State(); v.PID != 0 && now.IsRunning() {
		v.Addresses = guestAddresses(g.Spec(), now.Machine().Addresses.NICs())
		v.Dropped = viewDrops(now)
	}
	v.InDrill = g.Activity().HasKind(operation.Drill)
	return s.withHealth(ctx, g, v)
}

// viewBrief is like View without the IP addresses, which require reading the kernel's whole
// neighbour table.
func (s *Viewer) viewBrief(ctx context.Context, g *guest.Guest, query stateQuery) api.VM {
	now := g.State()
	spec := now.Record().Spec
	v := api.VM{
		Name: spec.Name, UUID: g.ID, Description: spec.Description, Labels: spec.Labels, Template: spec.Template, Locked: spec.Locked,
		State: string(vm.StateStopped), Reason: now.FailureReason(), Run: now.ShouldRun(), Restarts: len(now.RestartTimes()),
		Node: s.Node, Owner: string(now.Owner()), Epoch: now.Epoch(), Home: spec.Recovery.Home,
		CPUs: spec.CPUs, CPUModel: specs.DescribeCPUModel(spec.CPU), Virtio: spec.Virtio, Memory: spec.Memory.String(),
		Spec: specs.WithExplicitNICFilters(storage.ShownSpec(g)), Devices: viewDevices(spec, nil), SerialLog: g.Layout.SerialLogPath(),
		Protection: api.Protection{
			Level: spec.Protection.Level, Configured: configuredLevel(now.Record(), spec.Protection.Level), FastFailover: spec.Protection.FastFailover,
			IntervalSeconds: spec.Protection.IntervalSeconds, ResyncRate: int64(spec.Protection.ResyncRate),
			Degraded: spec.Protection.Degraded, LatencySeconds: spec.Protection.LatencySeconds, MaxSlowdown: spec.Protection.MaxSlowdown,
			Durable: now.Record().OwnProtection().HoldsOutputAfterFlush(),
		},
		Kept: s.diverged.Describe(g), Promote: s.promotionAdvice(ctx, g), Filling: viewInstantRestore(now), Backup: s.backupStatus(g.ID),
		DR:      s.otherSites.CopyOf(g.ID),
		Pending: now.Record().Pending.Describe(spec),
		Created: api.Time{Time: now.Record().Created}, Revision: now.Record().SettingsRevision(),
	}
	if pending, isPending := now.Record().PendingProtection(); isPending {
		v.Protection.Pending = pending.Protection.Level
	}
	if !now.IsOwner() {
		v.State, v.SerialLog = api.StateUnknown, ""
		if spec.Protection.Level == specs.ProtectNone {
			return v
		}
		if now.IsUnseated() {
			v.Replica = &api.Replica{Node: s.StandbyOf(now), State: api.StateUnknown}
			return v
		}
		v.Replica = &api.Replica{
			Node: s.Node, State: "standby", SyncedSequence: now.CheckpointSequence(),
			Standby: now.StandbyStatus().State, StandbyReason: now.StandbyStatus().Reason, Fallback: s.viewFallback(g),
		}
		return v
	}
	v.Disks, v.Redundancy = s.storage.ViewDisks(g), s.viewRedundancy(ctx, g)
	if now.LeaseDeadline() != 0 {
		v.Lease = &api.Lease{Required: now.LeaseDeadline() != guard.NoLeaseDeadline}
		if v.Lease.Required {
			v.Lease.RemainingSeconds = float64(now.LeaseDeadline()-g.Boot.NowNS()) / 1e9
		}
	}
	if now.IsRunning() {
		s.viewMachine(ctx, g, now.Machine(), query, &v)
		v.Booted = !now.Machine().StartedByPreviousAgent && now.Machine().ResumedConnections == nil && now.Machine().PostCopy == nil
	}
	if v.Protection.FastFailover {
		v.Protection.FastFailoverReason = s.whyNoFastFailover(ctx, g, v)
		v.Protection.FastFailoverInForce = v.Protection.FastFailoverReason == ""
	}
	start := s.planner.GuestRecoveryStatus(g.ID)
	v.Recovery = &api.RecoveryStatus{State: start.Phase, Reason: start.Text}
	if !now.IsRunning() && v.Run && s.Peers.IsShutOut() {
		v.Reason = reasonShutOut
	}
	if !now.IsRunning() && v.Run && v.Reason == "" {
		v.Reason = start.Text
	}
	// Prepared != 0: the disks are still a replica, and the failover is about to be reported.
	if !now.IsRunning() && !v.Run && (now.PendingFailover() != nil || now.LocalState().Prepared != 0) {
		v.TakingOver = v.Reason == ""
		v.Reason = cmp.Or(v.Reason, service.ReasonTakingOver)
	}
	return v
}

// configuredLevel returns the guest's own protection level if a migration has raised it to level, and otherwise "".
func configuredLevel(record records.Guest, level string) string {
	if own := record.OwnProtection().Level; record.Migration != nil && record.Spec.Protection.Level == level && own != level {
		return own
	}
	return ""
}

func (s *Viewer) viewMachine(ctx context.Context, g *guest.Guest, m *state.Machine, query stateQuery, v *api.VM) {
	ctx, cancel := context.WithTimeout(ctx, guest.StateQueryTimeout)
	defer cancel()
	v.PID, v.QMPSocket, v.Reason = m.Guard().QEMUPID(), g.Layout.AgentQMPSocket(), ""
	v.State, v.GuestAgent, v.Arriving = api.StateUnknown, viewAgent(m.GuestClockSyncer), viewPostCopy(g, m)
	v.Devices = viewDevices(g.Spec(), m.Devices.Load())
	if g.Spec().Display == specs.DisplayVNC {
		v.VNCSocket = g.Layout.VNCSocket()
	}
	if lost := g.State().DiskHealth().SharedLost; lost != "" { // QEMU's monitor may wait for the storage
		v.State, v.Reason = string(vm.StateIOError), "it is paused until its shared storage is back: "+lost
	} else if query(ctx, m, v); (v.State == api.StateFrozen || v.State == string(vm.StatePaused)) && g.Activity().HasKind(operation.Drill) {
		v.Reason = "it is " + v.State + " for a failover drill"
	} else if v.State == api.StateFrozen {
		v.Reason = g.WhyFrozen()
	}
	if v.Protection.Level != specs.ProtectNone {
		s.viewProtection(g, m, v)
	}
}

// viewPostCopy returns the progress of an incoming post-copy migration, or nil if all memory has
// arrived.
func viewPostCopy(g *guest.Guest, m *state.Machine) *api.PostCopyProgress {
	memory := g.State().LocalState().PostCopy
	if m.PostCopy == nil || memory == nil {
		return nil
	}
	received, total := m.PostCopy.Progress()
	return &api.PostCopyProgress{From: memory.From, Progress: float64(received) / float64(max(total, 1))}
}

// viewAgent returns the status of the guest agent.
func viewAgent(k *clock.GuestClockSyncer) *api.GuestAgent {
	if k == nil {
		return nil
	}
	status := k.GuestAgentStatus()
	view := &api.GuestAgent{Answers: status.Responding, TimedOut: status.TimedOut, Reason: events.JoinLines(status.Reason)}
	if !status.LastSeen.IsZero() {
		behind := status.Behind.Seconds()
		view.Seen, view.ClockBehindSeconds = &api.Time{Time: status.LastSeen}, &behind
	}
	return view
}

// stateQuery fills in the run state of v.
type stateQuery func(ctx context.Context, m *state.Machine, v *api.VM)

// queryState is a stateQuery that always asks the guard and QEMU.
func queryState(ctx context.Context, m *state.Machine, v *api.VM) { fillRunState(ctx, m.Guard(), m, v) }

// queryStateCached is a stateQuery that skips the query if the guest was recently seen running.
// v.Lease must already be filled in: a guest without a lease is frozen, so the cache does not
// apply.
func queryStateCached(ctx context.Context, m *state.Machine, v *api.VM) {
	queriedAt := time.Now()
	if leased := v.Lease != nil && (!v.Lease.Required || v.Lease.RemainingSeconds > 0); leased && m.StatusCache.IsKnownRunning(queriedAt) {
		v.State = string(vm.StateRunning)
		return
	}
	if queryState(ctx, m, v); v.State == string(vm.StateRunning) && v.Reason == "" {
		m.StatusCache.MarkRunning(queriedAt)
	}
}

// fillRunState sets the run state of v and the reason for any problem. The guard gets only half of
// the timeout, so QEMU is still queried if the guard is hung or stopped.
func fillRunState(ctx context.Context, client guest.GuardClient, m guest.RunStater, v *api.VM) {
	guardCtx, cancel := context.WithTimeout(ctx, guest.StateQueryTimeout/2)
	defer cancel()
	status, err := client.Status(guardCtx)
	if err == nil && status.Frozen {
		v.State = api.StateFrozen // only the caller knows the partner that the reason names
		return
	}
	guardTimedOut := errors.Is(err, context.DeadlineExceeded)
	runState, err := guest.EffectiveRunState(ctx, m)
	if runState != "" {
		v.State = string(runState)
	}
	switch {
	case guardTimedOut:
		v.Reason = guard.UnresponsiveGuardMessage(client.QEMUPID())
	case runState != "" && err != nil:
		v.Reason = err.Error()
	case errors.Is(err, context.DeadlineExceeded):
		v.Reason = vm.UnresponsiveQEMUMessage(v.Name)
	}
}
