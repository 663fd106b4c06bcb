package service

import (
	"cmp"
	"context"
	"time"

	"vmctl/node/api"
	"vmctl/node/clock"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/host"
)

// view describes a guest as this node sees it.
func (c *Commands) view(ctx context.Context, g *guest.Guest) api.VM {
	v := viewBriefly(ctx, c, g, Ask)
	if now := g.Now(); v.PID != 0 && now.Running() {
		v.Addresses = addressesOf(g.Spec(), now.Machine.Addresses.Known())
	}
	return v
}

// reasonTakingOver is shown for a stopped guest until its new owner has sealed the disks. The
// source of an offline migration compares this text, so it must not change.
const reasonTakingOver = "this node is taking it over"

// viewBrief is like view without the IP addresses, which require reading the kernel's whole
// neighbour table.
func viewBriefly(ctx context.Context, c *Commands, g *guest.Guest, look Look) api.VM {
	now := g.Now()
	spec := now.Record.Spec
	v := api.VM{
		Name: spec.Name, UUID: g.ID, State: string(vm.StateStopped), Reason: now.Failure, Owner: string(now.Owner), Epoch: now.Epoch,
		Node: c.Node, Run: now.Wanted(), Home: spec.Recovery.Home, CPUs: spec.CPUs, CPUModel: host.Describe(spec.CPU), Memory: spec.Memory.String(), Spec: vm.Spelled(shownSpec(g)),
		Protection: api.Protection{Level: spec.Protection.Level, IntervalSeconds: spec.Protection.IntervalSeconds, ResyncRate: int64(spec.Protection.ResyncRate),
			Degraded: spec.Protection.Degraded, LatencySeconds: spec.Protection.LatencySeconds, MaxSlowdown: spec.Protection.MaxSlowdown},
		SerialLog: g.Layout.SerialLog(), Restarts: len(now.Restarts), Kept: c.keptView(g), Promote: promotion(ctx, c, g), Filling: viewFilling(now),
	}
	if c.Backup != nil {
		v.Backup = c.Backup(g.ID)
	}
	if !now.Mine() {
		v.State, v.SerialLog = api.StateUnknown, ""
		v.Replica = &api.Replica{
			Node: c.Node, State: "standby", SyncedSequence: now.Sequence,
			Standby: now.Standby.State, StandbyReason: now.Standby.Reason, Fallback: c.fallbackView(g),
		}
		return v
	}
	v.Disks = diskFiles(g)
	if now.Deadline != 0 {
		v.Lease = &api.Lease{Required: now.Deadline != guard.Forever}
		if v.Lease.Required {
			v.Lease.RemainingSeconds = float64(now.Deadline-guard.Now()) / 1e9
		}
	}
	if now.Running() {
		c.viewMachine(ctx, g, now.Machine, look, &v)
		v.Booted = !now.Machine.Adopted && now.Machine.Open == nil && now.Machine.Memory == nil
	}
	start := c.Planner.State(g.ID)
	v.Recovery = &api.Recovery{State: start.Phase, Reason: start.Text}
	if !now.Running() && v.Run && v.Reason == "" {
		v.Reason = start.Text
	}
	if !now.Running() && !v.Run && (now.Taking != nil || now.Place.Prepared != 0) { // Taking is set only with the first lease
		v.Reason = cmp.Or(v.Reason, reasonTakingOver)
	}
	return v
}

func (c *Commands) viewMachine(ctx context.Context, g *guest.Guest, m *state.Machine, look Look, v *api.VM) {
	ctx, cancel := context.WithTimeout(ctx, Bound)
	defer cancel()
	v.PID, v.QMPSocket, v.Reason = m.Guard().PID(), g.Layout.AgentQMP(), ""
	v.State, v.GuestAgent, v.Arriving = api.StateUnknown, viewAgent(m.Clock), viewArriving(g, m)
	if g.Spec().Display == vm.DisplayVNC {
		v.VNCSocket = g.Layout.VNC()
	}
	look(ctx, m, v)
	if v.Protection.Level != vm.ProtectNone {
		c.viewProtection(g, m, v)
	}
}

func (c *Commands) viewProtection(g *guest.Guest, m *state.Machine, v *api.VM) {
	other, _ := c.Members.Peer()
	said, _ := c.Exchange.Said()
	waits, now := said.Standbys[g.ID], g.Now()
	replica := replication.View(now, c.Core.PeerHeard())
	replica.Lacks = said.Lacks[g.ID]
	replica.Node, replica.Standby, replica.StandbyReason, replica.Fallback = other.Name, waits.State, waits.Reason, c.fallbackView(g)
	if g.Spec().Protection.Resumes() {
		replica.Trial = &now.Trial
	}
	v.Replica = &replica
	if median, p99, held := g.Protect.Output.Delay(); held {
		v.Protection.Output = &api.Output{MedianMS: milliseconds(median), P99MS: milliseconds(p99), DroppedBytes: g.Protect.Output.Dropped()}
	}
	v.Protection.Now = v.Covered()
	v.Verified = g.Protect.LastVerified()
	if now.Protector == nil {
		return
	}
	tracking := now.Protector.Tracking()
	v.Protection.DirtyTracking, v.Protection.BufferBytes, v.Protection.Strain = tracking.Name, now.Protector.Buffered(), now.Protector.Strain()
	if tracking.Reason != nil {
		v.Protection.DirtyTrackingReason = events.OneLine(tracking.Reason.Error())
	}
	if last := now.Protector.Last(); last.Sequence != 0 {
		v.Checkpoint = &api.Checkpoint{
			Epoch: m.Epoch, Sequence: last.Sequence, Time: api.Time{Time: last.Time},
			PauseMS: milliseconds(last.Pause), Bytes: last.Bytes,
		}
		age := time.Since(last.Time).Seconds()
		v.RPOSeconds, v.Replica.SyncedSequence = &age, last.Sequence
	}
}

func milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// viewPostCopy returns the progress of an incoming post-copy migration, or nil if all memory has
// arrived.
func viewArriving(g *guest.Guest, m *state.Machine) *api.Arriving {
	memory := g.Now().Place.Arriving
	if m.Memory == nil || memory == nil {
		return nil
	}
	came, total := m.Memory.Progress()
	return &api.Arriving{From: memory.From, Progress: float64(came) / float64(max(total, 1))}
}

// viewAgent returns the status of the guest agent.
func viewAgent(k *clock.Keeper) *api.GuestAgent {
	if k == nil {
		return nil
	}
	status := k.Status()
	view := &api.GuestAgent{Answers: status.Answers, Reason: events.OneLine(status.Reason)}
	if !status.Seen.IsZero() {
		behind := status.Behind.Seconds()
		view.Seen, view.ClockBehindSeconds = &api.Time{Time: status.Seen}, &behind
	}
	return view
}

// viewFallback returns the state to which a replica that lacks writes could be rolled back, or nil
// if there is nothing to report. It works on both nodes.
func (c *Commands) fallbackView(g *guest.Guest) *api.Fallback {
	now := g.Now()
	told, ok := replication.Fallback(&now)
	if now.Mine() {
		said, _ := c.Exchange.Said()
		told, ok = said.Fallbacks[g.ID]
		ok = ok && now.Phase != state.Synced && now.Record.Spec.Protection.Level != vm.ProtectNone
	}
	if !ok {
		return nil
	}
	view := &api.Fallback{To: told.To, Bytes: told.Bytes, Unflushed: told.Unflushed}
	if !told.Time.IsZero() {
		age := time.Since(told.Time).Seconds()
		view.Time, view.AgeSeconds = &api.Time{Time: told.Time}, &age
	}
	return view
}
