package guests

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/peerapi"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/status"
	"vmctl/node/service/topology"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// Power starts, stops, pauses and promotes guests. It only records the desired state and waits: each guest is started by
// its own goroutine, once the lease core and the planner allow it.
type Power struct {
	service.Base
	planner  *guest.StartPlanner
	capacity *capacity.Service
	topology *topology.Service
	viewer   *status.Viewer

	startMu task.Mutex // held from a guest's memory check until its desired state is "running"
}

// NewPower returns a Power.
func NewPower(base service.Base, planner *guest.StartPlanner, capacity *capacity.Service, topology *topology.Service, viewer *status.Viewer) *Power {
	return &Power{Base: base, planner: planner, capacity: capacity, topology: topology, viewer: viewer}
}

// StartGuest starts a guest and waits until it runs. alreadyMeantToRun says that the guest's
// desired state was "running" before this call.
func (p *Power) StartGuest(ctx context.Context, g *guest.Guest, alreadyMeantToRun bool) error {
	return p.StartGuestWithin(ctx, g, alreadyMeantToRun, guest.StartTimeout)
}

// StartGuestWithin is like StartGuest with a custom timeout.
func (p *Power) StartGuestWithin(ctx context.Context, g *guest.Guest, alreadyMeantToRun bool, timeout time.Duration) error {
	if err := p.awaitLease(ctx, g); err != nil {
		return err
	}
	err := p.orderStart(ctx, g, func() (err error) {
		if alreadyMeantToRun { // it has been admitted before
			return nil
		}
		err = p.capacity.AdmitSATADisks(g, g.Spec())
		if err != nil {
			return err
		}
		_, err = p.capacity.AdmitHere("start", g.Spec(), false)
		return err
	})
	if err != nil {
		return err
	}
	return p.awaitStarted(ctx, g, alreadyMeantToRun, timeout)
}

// Act starts, stops, kills, resets, pauses or unpauses a guest.
func (p *Power) Act(ctx context.Context, guestName string, verb api.LifecycleOperation, option api.LifecycleOptions) (api.VM, error) {
	g, err := p.OwnedGuest(guestName)
	if err != nil {
		return api.VM{}, err
	}
	if g.LeavesInDrill(ctx) {
		owner := peerapi.Client(p.Peers, g.OwnerName())
		defer owner.Close()
		return owner.Act(ctx, g.ID, verb, option.Bound)
	}

	var v api.VM
	if verb == api.Start {
		command := guest.Command{Kind: operation.Start, Attempt: "start", InOneStep: true}
		err = g.Do(ctx, command, func(ctx context.Context, op *guest.Operation) (err error) {
			v, err = p.actInStep(ctx, g, op, verb, option, false)
			return err
		})
		return v, err
	}

	if verb == api.Stop || verb == api.Kill {
		p.cancelReboot(ctx, g)
	}
	killedEarly := verb == api.Kill && guest.KillIfStopping(ctx, g)
	err = g.CommandStep(ctx, string(verb), func() (err error) {
		v, err = p.actInStep(ctx, g, nil, verb, option, killedEarly)
		return err
	})
	return v, err
}

// actInStep needs op only for a start. The other verbs are no operations, so that none can refuse them.
func (p *Power) actInStep(ctx context.Context, g *guest.Guest, op *guest.Operation, verb api.LifecycleOperation, option api.LifecycleOptions,
	killedEarly bool,
) (api.VM, error) {
	if verb != api.Stop && verb != api.Kill {
		if err := g.RefuseIf(ctx, string(verb), guest.Frozen); err != nil {
			return api.VM{}, err
		}
	}
	var warnings []string
	acts := map[api.LifecycleOperation]func(context.Context, *guest.Guest, time.Duration) error{
		api.Start: func(ctx context.Context, g *guest.Guest, _ time.Duration) (err error) {
			warnings, err = p.start(ctx, g, op, option.Force)
			return err
		},
		api.Stop: func(ctx context.Context, g *guest.Guest, timeout time.Duration) (err error) {
			warnings, err = p.stop(ctx, g, timeout)
			return err
		},
		api.Kill: func(ctx context.Context, g *guest.Guest, _ time.Duration) (err error) {
			warnings, err = p.kill(ctx, g)
			return err
		},
		api.Reset: p.reset,
		api.Pause: func(ctx context.Context, g *guest.Guest, _ time.Duration) (err error) {
			if err = keepPausedAfterMigration(g); err == nil {
				warnings, err = p.SetPaused(ctx, g, true)
			}
			return err
		},
		api.Unpause: func(ctx context.Context, g *guest.Guest, _ time.Duration) (err error) {
			warnings, err = p.SetPaused(ctx, g, false)
			return err
		},
	}
	if err := acts[verb](ctx, g, option.Bound); err != nil && !(killedEarly && g.IsOwner() && !g.IsRunning()) {
		return api.VM{}, service.SpecError(err)
	}
	v := p.viewer.View(ctx, g)
	if verb == api.Start && !g.IsOwner() {
		warnings = append(warnings, fmt.Sprintf("%s has failed over to node %s; see `vmctl ha why %s`", v.Name, v.Owner, v.Name))
		if there, ok := p.viewer.RemoteVMs(ctx)[g.ID]; ok {
			v = there
		}
	}
	v.Warnings = warnings
	return v, nil
}

// start sets the guest's desired state to "running" and waits until the guest runs.
func (p *Power) start(ctx context.Context, g *guest.Guest, op *guest.Operation, force bool) (warnings []string, err error) {
	if g.IsRunning() && !g.Power.IsAskedToStop() { // a start cancels an interrupted stop
		return nil, api.Errorf(api.Conflict, "start %s: it is running", g.Name())
	}
	if err := p.capacity.CheckNodeAcceptsGuests("start", g.Name()); err != nil {
		return nil, err
	}
	if err := p.awaitLease(ctx, g); err != nil {
		return nil, err
	}
	// If QEMU has just exited, wait until the agent has handled the exit. Otherwise the agent would
	// see the new desired state, "running", and mistake a requested stop for an unexpected exit.
	if err := g.WaitForExitHandling(ctx); err != nil {
		return nil, err
	}
	wanted := g.ShouldRun()
	if !wanted && !g.IsRunning() {
		err = p.capacity.AdmitSATADisks(g, g.Spec())
		if err != nil {
			return nil, err
		}
	}
	err = p.orderStart(ctx, g, func() (err error) {
		if warnings, err = p.capacity.AdmitForFailover("start", g.Spec(), force); err != nil {
			return err
		}
		return op.Store()
	})
	if err != nil {
		return nil, err
	}
	return warnings, p.awaitStarted(ctx, g, wanted, guest.StartTimeout)
}

// orderStart sets a guest's desired state to "running" if admit allows it. Concurrent starts are
// admitted one at a time, so that two guests are not promised the same memory.
func (p *Power) orderStart(ctx context.Context, g *guest.Guest, admit func() error) error {
	if g.Spec().Template {
		return api.Errorf(api.Conflict, "start %s: it is a template", g.Name()).
			WithCause(model.CauseTemplate).
			WithHint("Clone it with `vmctl vm clone`, or run `vmctl vm set %s --template=false`.", g.Name())
	}
	if err := g.Gate.CheckHeld(); err != nil {
		return err
	}
	p.startMu.Lock()
	defer p.startMu.Unlock()
	if err := admit(); err != nil {
		return err
	}
	g.ResetFailures()
	p.planner.Submit(scheduler.UserRequestedStart{ID: ha.GuestID(g.ID)})
	return g.Power.SetShouldRun(ctx, true)
}

// awaitStarted waits until a guest that the user started is running. If the start fails, the
// guest's desired state returns to "stopped". The exception is a guest that was meant to run before
// the command (wanted), for which the agent keeps retrying.
func (p *Power) awaitStarted(ctx context.Context, g *guest.Guest, wanted bool, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var failure string
	err := g.Await(ctx, func(s *state.State) bool {
		failure = s.FailureReason()
		return s.IsRunning() || failure != "" || !s.IsOwner()
	})
	if err == nil && !g.IsOwner() { // the guest has failed over, for example because its disk here is unusable
		return p.awaitStartedOnNewOwner(ctx, g)
	}
	if err == nil && failure == "" {
		return nil
	}
	if failure == "" {
		failure = "it did not run after " + timeout.String()
	}
	if g.Gate.WaitsForOtherSite() {
		return api.Errorf(api.Unsafe, "%s", failure).WithHint("It starts when that site answers. `vmctl vm stop %s` ends the waiting.", g.Name())
	}
	if !wanted {
		if _, err := p.kill(context.WithoutCancel(ctx), g); err != nil {
			p.Log.Warn("cannot undo a failed start", "error", err)
		}
	}
	return api.Errorf(api.Failed, "start %s: %s", g.Name(), strings.TrimPrefix(failure, "start "+g.Name()+": "))
}

// awaitStartedOnNewOwner waits until a guest runs on the node that has become its owner.
func (p *Power) awaitStartedOnNewOwner(ctx context.Context, g *guest.Guest) error {
	owner := peerapi.Client(p.Peers, g.OwnerName())
	defer owner.Close()
	for ; ctx.Err() == nil; wait.Sleep(ctx, 100*time.Millisecond) {
		if v, err := owner.VM(ctx, g.ID); err == nil && v.PID != 0 {
			return nil
		}
	}
	return api.Errorf(api.Failed, "start %s: it has failed over to node %s, but does not run there yet", g.Name(), g.OwnerName()).
		WithHint("See `vmctl ha why %s`.", g.Name())
}

// awaitLease waits briefly for the guest's lease, and returns an error with the reason if none is
// granted.
func (p *Power) awaitLease(ctx context.Context, g *guest.Guest) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	for now := g.State(); !now.HasLease(); now = g.State() {
		if !wait.Sleep(ctx, 20*time.Millisecond) {
			return api.Errorf(api.Unsafe, "start %s: neither %s nor the witness confirms that this node may run it: %s",
				g.Name(), p.DescribePartner(g.ID), now.LeaseVerdict().Reason).WithHint("See `vmctl cluster status` and `vmctl ha why %s`.", g.Name())
		}
	}
	return nil
}

// stop shuts the guest down. The desired state is stored first, so that the partner does not restart
// the guest if this host dies meanwhile.
func (p *Power) stop(ctx context.Context, g *guest.Guest, killAfter time.Duration) (warnings []string, err error) {
	unconfirmed, err := p.bringDown(ctx, g, "stop", func(ctx context.Context, m *state.Machine) (err error) {
		warnings, err = p.shutDown(ctx, g, m, guest.StopOrder{KillAfter: killAfter})
		return err
	})
	return append(warnings, unconfirmed...), err
}

// shutDown warns of a kill, because the guest's unwritten data is lost.
func (p *Power) shutDown(ctx context.Context, g *guest.Guest, m *state.Machine, order guest.StopOrder) (warnings []string, _ error) {
	began := time.Now()
	exit, err := g.Power.ShutDown(ctx, m, order)
	if err != nil || !exit.WasForced() {
		return nil, err
	}
	return []string{order.ReportKill(p.Journal, g.Name(), began)}, nil
}

func (p *Power) kill(ctx context.Context, g *guest.Guest) (warnings []string, _ error) {
	return p.bringDown(ctx, g, "kill", func(ctx context.Context, m *state.Machine) error { return m.Kill(ctx) })
}

// stateKnownTimeout is how long a stop waits to learn whether the guest has a QEMU process.
const stateKnownTimeout = time.Second

// bringDown marks the guest as stopped and calls terminate on its QEMU. A guest that is starting is
// terminated once it is up, even if the client has disconnected by then.
func (p *Power) bringDown(ctx context.Context, g *guest.Guest, verb string, terminate func(context.Context, *state.Machine) error,
) (warnings []string, _ error) {
	known, cancel := context.WithTimeout(ctx, stateKnownTimeout)
	defer cancel()
	// Just after creation or an agent restart, it is not known yet whether QEMU runs.
	_ = g.Await(known, func(s *state.State) bool { return s.CheckedForLeftoverQEMU() })
	if now := g.State(); !now.IsRunning() && !now.MayBeStarting() && !now.ShouldRun() {
		return nil, api.Errorf(api.Conflict, "%s %s: it is already stopped", verb, g.Name())
	}
	err := cancelStartAfterRestore(g)
	if err != nil {
		return nil, err
	}
	warnings, err = g.Power.OrderStop(ctx)
	if err == nil {
		err = endQEMU(ctx, g, verb, terminate)
	}
	if err != nil {
		g.Power.AbandonStop()
		g.Lease.MarkLeaseRecordStale() // it may be the only record that has the stop
	}
	return warnings, err
}

// cancelStartAfterRestore keeps a restore that is in progress from undoing a stop, which is the user's later wish.
func cancelStartAfterRestore(g *guest.Guest) error {
	if !g.OwnedOperations().Starts(operation.Restore) {
		return nil
	}
	return g.UpdateOwnedRecord(func(r *records.Guest) { r.Operations = r.Operations.WithoutStart(operation.Restore) })
}

func endQEMU(ctx context.Context, g *guest.Guest, verb string, terminate func(context.Context, *state.Machine) error) error {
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
	if err := g.AwaitExit(ctx, m); err != nil || g.IsOwner() {
		return err
	}
	return api.Errorf(api.Conflict, "%s %s: node %s now owns the guest", verb, g.Name(), g.OwnerName()).WithHint("Try again.")
}

func (p *Power) reset(ctx context.Context, g *guest.Guest, _ time.Duration) error {
	return p.onRunning(g, "reset", func(m *state.Machine) error { return m.Reset(ctx) })
}

func (p *Power) onRunning(g *guest.Guest, verb string, act func(*state.Machine) error) error {
	m := g.State().Machine()
	if m == nil {
		return api.Errorf(api.Conflict, "%s %s: the guest is stopped", verb, g.Name()).WithHint("Start it with `vmctl vm start %s`.", g.Name())
	}
	if err := act(m); err != nil {
		return err
	}
	p.Journal.Record(events.Info, "guest-"+verb, g.Name(), fmt.Sprintf("%s: %s by the user", g.Name(), verb))
	return nil
}

// SetPaused pauses or unpauses a running guest. The partner is told first, because a failover shortly
// afterwards would resume from a checkpoint taken before the change.
func (p *Power) SetPaused(ctx context.Context, g *guest.Guest, paused bool) (warnings []string, err error) {
	verb, act := "unpause", (*state.Machine).Unpause
	if paused {
		verb, act = "pause", (*state.Machine).Pause
	}
	record := g.State().Record()
	before, protected := record.Paused, record.Spec.Protection.Level != specs.ProtectNone
	err = p.onRunning(g, verb, func(m *state.Machine) error {
		if err := g.UpdateRecord(func(r *records.Guest) { r.Paused = &paused }); err != nil {
			return err
		}
		if protected && p.Peers.SyncIfReachable(ctx, p.Peers.PartnerOf(g.ID)) != nil {
			warnings = append(warnings, fmt.Sprintf(
				"%s does not know about the %s yet: if this host dies now, %s continues there as it was at its last checkpoint",
				p.DescribePartner(g.ID), verb, g.Name()))
		}
		if full := guest.OutOfSpaceDirsText(ctx, g, m); full != "" && !paused {
			warnings = append(warnings, fmt.Sprintf("there is still no free space in %s: free some, and %s resumes automatically", full, g.Name()))
		}
		if err := act(m, ctx); err != nil {
			return errors.Join(err, g.UpdateRecord(func(r *records.Guest) { r.Paused = before }))
		}
		return nil
	})
	return warnings, err
}

// keepPausedAfterMigration records that a guest that was paused for a migration must stay paused
// afterwards, because the user has paused it too.
func keepPausedAfterMigration(g *guest.Guest) error {
	if migration := g.State().Record().Migration; migration == nil || !migration.UnpauseAfter {
		return nil
	}
	return g.UpdateRecord(func(r *records.Guest) { move := *r.Migration; move.UnpauseAfter = false; r.Migration = &move })
}

// Console connects to the guest's serial console or, if vnc is set, to its VNC server.
func (p *Power) Console(ctx context.Context, guestName string, vnc bool) (io.ReadWriteCloser, error) {
	g, err := p.Guests.Lookup(guestName)
	if err != nil {
		return nil, err
	}
	m := g.State().Machine()
	if m == nil {
		return nil, api.Errorf(api.Conflict, "open the console of %s: it is stopped", guestName)
	}
	open, socket := m.DialSerial, g.Layout.SerialSocket()
	if vnc {
		if open, socket = m.DialVNC, g.Layout.VNCSocket(); g.Spec().Display != specs.DisplayVNC {
			return nil, api.Errorf(api.Conflict, "open the screen of %s: it has none", guestName).
				WithHint("While it is stopped, `vmctl vm set %s --display vnc` gives it one.", guestName)
		}
	}
	line, err := open(ctx, socket)
	if err != nil {
		return nil, api.Errorf(api.Conflict, "open the console of %s: %v", guestName, err).WithHint("`vmctl vm logs -f %s` shows what it writes.", guestName)
	}
	return line, nil
}

// SerialLog returns the path of the guest's serial log on this node.
func (p *Power) SerialLog(_ context.Context, guestName string) (string, error) {
	g, err := p.Guests.Lookup(guestName)
	if err != nil {
		return "", err
	}
	return g.Layout.SerialLogPath(), nil
}
