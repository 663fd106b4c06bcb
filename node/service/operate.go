package service

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
)

// DefaultStopTimeout is how long a guest has to shut down if the user gives no timeout.
const DefaultStopTimeout = time.Minute

// Act starts, stops, kills, resets, pauses or unpauses a guest.
func (c *GuestCommands) Act(ctx context.Context, guestName string, verb api.LifecycleOperation, option api.LifecycleOptions) (api.VM, error) {
	g, err := c.OwnedGuest(guestName)
	if err != nil {
		return api.VM{}, err
	}
	killedEarly := verb == api.Kill && guest.KillIfStopping(ctx, g)
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	if verb != api.Stop && verb != api.Kill {
		if err := refuseIfFrozen(ctx, g, string(verb)); err != nil {
			return api.VM{}, err
		}
	}
	var warnings []string
	acts := map[api.LifecycleOperation]func(context.Context, *guest.Guest, time.Duration) error{
		api.Start: func(ctx context.Context, g *guest.Guest, _ time.Duration) (err error) {
			warnings, err = c.start(ctx, g, option.Force)
			return err
		},
		api.Stop: func(ctx context.Context, g *guest.Guest, timeout time.Duration) (err error) {
			warnings, err = c.stop(ctx, g, timeout)
			return err
		},
		api.Kill: c.kill, api.Reset: c.reset,
		api.Pause: func(ctx context.Context, g *guest.Guest, _ time.Duration) (err error) {
			if err = keepPausedAfterMigration(g); err == nil {
				warnings, err = c.setPaused(ctx, g, true)
			}
			return err
		},
		api.Unpause: func(ctx context.Context, g *guest.Guest, _ time.Duration) (err error) {
			warnings, err = c.setPaused(ctx, g, false)
			return err
		},
	}
	if err := acts[verb](ctx, g, option.Bound); err != nil && !(killedEarly && g.IsOwner() && !g.IsRunning()) {
		return api.VM{}, specError(err)
	}
	v := c.view(ctx, g)
	if verb == api.Start && !g.IsOwner() {
		warnings = append(warnings, fmt.Sprintf("%s has failed over to node %s; see `vmctl ha why %s`", v.Name, v.Owner, v.Name))
		if there, ok := c.peerVMs(ctx)[g.ID]; ok {
			v = there
		}
	}
	v.Warnings = warnings
	return v, nil
}

// refuseIfFrozen returns an error if the guest is frozen because its lease has expired. Its QEMU
// would not respond, so the operation fails early.
func refuseIfFrozen(ctx context.Context, g *guest.Guest, what string) error {
	if !isFrozen(ctx, g) {
		return nil
	}
	return api.Errorf(api.Conflict, "%s %s: it is frozen, because %s", what, g.Name(), reasonNoLease).
		WithHint("It continues by itself when it has a lease again. `vmctl ha why %s` says what you can do.", g.Name())
}

func isFrozen(ctx context.Context, g *guest.Guest) bool {
	m := g.State().Machine()
	return m != nil && isFrozenByGuard(ctx, m.Guard())
}

// start sets the guest's desired state to "running" and waits until the guest runs.
func (c *GuestCommands) start(ctx context.Context, g *guest.Guest, force bool) (warnings []string, err error) {
	if g.IsRunning() && g.ShouldRun() { // a running guest that is meant to stop may be started, which cancels the stop
		return nil, api.Errorf(api.Conflict, "start %s: it is running", g.Name())
	}
	if err := refuseIfMigratingOffline("start", g); err != nil {
		return nil, err
	}
	if err := c.CheckNodeAcceptsGuests("start", g.Name()); err != nil {
		return nil, err
	}
	if err := c.awaitLease(ctx, g); err != nil {
		return nil, err
	}
	// If QEMU has just exited, wait until the agent has handled the exit. Otherwise the agent would
	// see the new desired state, "running", and mistake a requested stop for an unexpected exit.
	if err := g.WaitForExitHandling(ctx); err != nil {
		return nil, err
	}
	wanted := g.ShouldRun()
	err = c.orderStart(ctx, g, func() (err error) {
		warnings, err = c.admitForFailover("start", g.Spec(), force)
		return err
	})
	if err != nil {
		return nil, err
	}
	return warnings, c.awaitStarted(ctx, g, wanted, guest.StartTimeout)
}

// orderStart sets a guest's desired state to "running" if admit allows it. Concurrent starts are
// admitted one at a time, so that two guests are not promised the same memory.
func (c *GuestCommands) orderStart(ctx context.Context, g *guest.Guest, admit func() error) error {
	if g.Spec().Template {
		return api.Errorf(api.Conflict, "start %s: it is a template", g.Name()).WithHint("Clone it with `vmctl vm clone`, or run `vmctl vm set %s --template=false`.", g.Name())
	}
	c.startMu.Lock()
	defer c.startMu.Unlock()
	if err := admit(); err != nil {
		return err
	}
	g.ResetFailures()
	c.Planner.Submit(scheduler.UserRequestedStart{ID: ha.GuestID(g.ID)})
	return g.SetShouldRun(ctx, true)
}

// awaitStarted waits until a guest that the user started is running. If the start fails, the
// guest's desired state returns to "stopped". The exception is a guest that was meant to run before
// the command (wanted), for which the agent keeps retrying.
func (c *GuestCommands) awaitStarted(ctx context.Context, g *guest.Guest, wanted bool, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var failure string
	err := g.Await(ctx, func(s *state.State) bool {
		failure = s.FailureReason()
		return s.IsRunning() || failure != "" || !s.IsOwner()
	})
	if err == nil && !g.IsOwner() { // the guest has failed over, for example because its disk here is unusable
		return c.awaitStartedOnPeer(ctx, g)
	}
	if err == nil && failure == "" {
		return nil
	}
	if failure == "" {
		failure = "it did not run after " + timeout.String()
	}
	if !wanted {
		if err := c.kill(context.WithoutCancel(ctx), g, 0); err != nil {
			c.Log.Warn("cannot undo a failed start", "error", err)
		}
	}
	return api.Errorf(api.Failed, "start %s: %s", g.Name(), strings.TrimPrefix(failure, "start "+g.Name()+": "))
}

// awaitStartedOnPeer waits until a guest runs on the peer, which has become its owner.
func (c *GuestCommands) awaitStartedOnPeer(ctx context.Context, g *guest.Guest) error {
	peer := c.PeerClient(g.OwnerName())
	defer peer.Close()
	for ; ctx.Err() == nil; task.Sleep(ctx, finalizeInterval) {
		if v, err := peer.VM(ctx, g.ID); err == nil && v.PID != 0 {
			return nil
		}
	}
	return api.Errorf(api.Failed, "start %s: it has failed over to node %s, but does not run there yet", g.Name(), g.OwnerName()).WithHint("See `vmctl ha why %s`.", g.Name())
}

// awaitLease waits briefly for the guest's lease, and returns an error with the reason if none is
// granted.
func (c *GuestCommands) awaitLease(ctx context.Context, g *guest.Guest) error {
	wait, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	ticker := time.NewTicker(20 * time.Millisecond)
	defer ticker.Stop()
	for {
		now := g.State()
		if now.HasLease() {
			return nil
		}
		select {
		case <-ticker.C:
		case <-wait.Done():
			return api.Errorf(api.Unsafe, "start %s: neither the peer nor the witness confirms that this node may run it: %s", g.Name(), now.LeaseVerdict().Reason).
				WithHint("See `vmctl cluster status` and `vmctl ha why %s`.", g.Name())
		}
	}
}

// stop shuts the guest down. The desired state is stored first, so that the peer does not restart
// the guest if this host dies meanwhile. A guest that does not shut down in time is killed, with a
// warning, because its unwritten data is lost.
func (c *GuestCommands) stop(ctx context.Context, g *guest.Guest, timeout time.Duration) (warnings []string, err error) {
	if timeout == 0 {
		timeout = DefaultStopTimeout
	}
	err = c.bringDown(ctx, g, "stop", func(ctx context.Context, m *state.Machine) error {
		began := time.Now()
		exit, err := m.Shutdown(ctx, timeout)
		if err == nil && exit.WasForced() {
			text := fmt.Sprintf("%s did not shut down within %s and was killed", g.Name(), min(timeout, time.Since(began).Round(time.Millisecond)))
			warnings = append(warnings, text)
			c.Journal.Record(events.Warning, "guest-stopped-hard", g.Name(), text)
		}
		return err
	})
	return warnings, err
}

func (c *GuestCommands) kill(ctx context.Context, g *guest.Guest, _ time.Duration) error {
	return c.bringDown(ctx, g, "kill", func(ctx context.Context, m *state.Machine) error { return m.Kill(ctx) })
}

// stateKnownTimeout is how long a stop waits to learn whether the guest has a QEMU process.
const stateKnownTimeout = time.Second

// bringDown marks the guest as stopped and calls terminate on its QEMU. A guest that is starting is
// terminated once it is up, even if the client has disconnected by then.
func (c *GuestCommands) bringDown(ctx context.Context, g *guest.Guest, verb string, terminate func(context.Context, *state.Machine) error) error {
	known, cancel := context.WithTimeout(ctx, stateKnownTimeout)
	defer cancel()
	_ = g.Await(known, func(s *state.State) bool { return s.CheckedForLeftoverQEMU() }) // just after creation or an agent restart, it is not known yet whether QEMU runs
	if now := g.State(); !now.IsRunning() && !now.MayBeStarting() && !now.ShouldRun() {
		return api.Errorf(api.Conflict, "%s %s: it is already stopped", verb, g.Name())
	}
	if err := g.SetShouldRun(ctx, false); err != nil {
		return err
	}
	if g.State().Starting() {
		ctx = context.WithoutCancel(ctx)
	}
	m, err := g.WaitForStart(ctx)
	if err != nil || m == nil {
		return err
	}
	if err := terminate(ctx, m); err != nil {
		return err
	}
	if err := g.Await(ctx, func(s *state.State) bool { return s.Machine() != m && !s.HandlingExit() }); err != nil || g.IsOwner() {
		return err
	}
	return api.Errorf(api.Conflict, "%s %s: node %s now owns the guest", verb, g.Name(), g.OwnerName()).WithHint("Try again.")
}

func (c *GuestCommands) reset(ctx context.Context, g *guest.Guest, _ time.Duration) error {
	return c.onRunning(g, "reset", func(m *state.Machine) error { return m.Reset(ctx) })
}

func (c *GuestCommands) onRunning(g *guest.Guest, verb string, act func(*state.Machine) error) error {
	m := g.State().Machine()
	if m == nil {
		return api.Errorf(api.Conflict, "%s %s: the guest is stopped", verb, g.Name()).WithHint("Start it with `vmctl vm start %s`.", g.Name())
	}
	if err := act(m); err != nil {
		return err
	}
	c.Journal.Record(events.Info, "guest-"+verb, g.Name(), fmt.Sprintf("%s: %s by the user", g.Name(), verb))
	return nil
}

// Promote fails a guest over to this node at an operator's request. confirmPeerOff is the
// operator's confirmation that the peer's host is powered off.
func (c *GuestCommands) Promote(ctx context.Context, guestName string, confirmPeerOff bool) (api.VM, error) {
	return c.PromoteWithHostsOff(ctx, guestName, confirmPeerOff, nil)
}

// PromoteWithHostsOff is like Promote. off names further nodes of a grown cluster that the operator has
// confirmed to be powered off.
func (c *GuestCommands) PromoteWithHostsOff(ctx context.Context, guestName string, confirmPeerOff bool, off []string) (api.VM, error) {
	g, err := c.Guests.Lookup(guestName)
	if err != nil {
		return api.VM{}, err
	}
	// Refuse if this node has no disks of the guest. The lease protocol treats a missing replica
	// like an outdated one, which the operator may force, so it would take the guest from the only
	// node that has its disks.
	partner := c.partnerOf(g.ID)
	confirmPeerOff = confirmPeerOff || slices.Contains(off, partner)
	if now := g.State(); now.IsUnseated() {
		return api.VM{}, api.Errorf(api.Conflict, "promote %s: its replica is on node %s", g.Name(), c.standbyOf(now)).WithHint("Run the command there.")
	} else if confirmPeerOff && !c.Core.IsReachable(partner) && !now.IsOwner() && (!now.LocalState().HasDisks() || now.LocalState().Seed || now.LocalState().Seat != now.Seat()) {
		return api.VM{}, api.Errorf(api.Conflict, "promote %s: node %s has no replica of its disks", g.Name(), c.Node).
			WithHint("Bring node %s back, or restore a backup with `vmctl backup restore`.", now.Owner())
	} else if confirmPeerOff && !c.Core.IsReachable(partner) && c.Members.IsGrown() && hasUnfinishedFirstCopy(now) {
		return api.VM{}, api.Errorf(api.Conflict, "promote %s: the first copy of its disks to node %s is incomplete", g.Name(), c.Node).
			WithHint("Bring node %s back, or restore a backup. The host of an earlier replica still has older disks, in guests/%s/disks of its state directory.", now.Owner(), g.ID)
	}
	now := g.State()
	if awaitsFence := now.PendingFailover() != nil && now.HasLease() && g.Spec().HasSharedDisks(); !awaitsFence || !confirmPeerOff || c.Core.IsReachable(partner) {
		request := ha.Promote{Guest: ha.GuestID(g.ID), ConfirmPeerOff: confirmPeerOff, AcceptOutdated: confirmPeerOff}
		if c.Members.IsGrown() {
			err = c.promoteInCluster(ctx, g, request, off)
		} else {
			err = c.Core.SubmitAndWait(ctx, func(id uint64) ha.Event { request.ID = id; return request })
		}
	}
	if err != nil {
		return api.VM{}, promoteError(g.Name(), confirmPeerOff, c.Members.ReplaceWitnessIDsWithNames(api.AsError(err).Message), err)
	}
	g.Secondary.ConfirmFormerOwnerOff(g.State().Epoch())
	guestName = g.Name()
	c.Planner.Submit(scheduler.UserRequestedStart{ID: ha.GuestID(g.ID)}) // promotion implies that the guest should run
	c.Journal.Record(events.Warning, "promoted-by-hand", guestName, fmt.Sprintf("a user promoted %s manually and confirmed that the peer is off", guestName))
	ctx, cancel := context.WithTimeout(ctx, guest.StartTimeout)
	defer cancel()
	err = g.Await(ctx, func(s *state.State) bool {
		return s.PendingFailover() == nil && (s.IsRunning() || !s.ShouldRun() || s.FailureReason() != "")
	})
	if err != nil {
		return api.VM{}, api.Errorf(api.Failed, "promote %s: this node owns the guest now, but the guest did not run after %s", guestName, guest.StartTimeout)
	}
	return c.view(ctx, g), nil
}

// promoteError adds the guest's name and a hint to the lease core's refusal.
func promoteError(name string, confirmed bool, reason string, err error) error {
	e := *api.AsError(err)
	e.Message = "promote " + name + ": " + reason
	switch {
	case e.Code == api.Unsafe && !confirmed:
		e.Hint = fmt.Sprintf("Make sure that the peer is switched off, then run `vmctl ha promote %s --confirm-peer-off`.", name)
	case e.Code == api.Unsafe, e.Code == api.Conflict:
		e.Hint = fmt.Sprintf("See `vmctl ha why %s`.", name)
	}
	return &e
}

// Console connects to the guest's serial console or, if vnc is set, to its VNC server.
func (c *GuestCommands) Console(ctx context.Context, guestName string, vnc bool) (io.ReadWriteCloser, error) {
	g, err := c.Guests.Lookup(guestName)
	if err != nil {
		return nil, err
	}
	m := g.State().Machine()
	if m == nil {
		return nil, api.Errorf(api.Conflict, "open the console of %s: it is stopped", guestName)
	}
	open, socket := m.DialSerial, g.Layout.SerialSocket()
	if vnc {
		if open, socket = m.DialVNC, g.Layout.VNCSocket(); g.Spec().Display != vm.DisplayVNC {
			return nil, api.Errorf(api.Conflict, "open the screen of %s: it has none", guestName).WithHint("While it is stopped, `vmctl vm set %s --display vnc` gives it one.", guestName)
		}
	}
	line, err := open(ctx, socket)
	if err != nil {
		return nil, api.Errorf(api.Conflict, "open the console of %s: %v", guestName, err).WithHint("`vmctl vm logs -f %s` shows what it writes.", guestName)
	}
	return line, nil
}

// SerialLog returns the path of the guest's serial log on this node.
func (c *GuestCommands) SerialLog(_ context.Context, guestName string) (string, error) {
	g, err := c.Guests.Lookup(guestName)
	if err != nil {
		return "", err
	}
	return g.Layout.SerialLogPath(), nil
}
