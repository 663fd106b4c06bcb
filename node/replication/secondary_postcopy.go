package replication

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/migrate/postcopy"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/replica"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/transport"
	"vmctl/vm"
	"vmctl/vm/wait"
)

// A post-copy migration to this node has these steps:
//   - The source asks this node to start an incoming QEMU.
//   - The source pauses the guest and sends its device state. This node pulls the pages that QEMU
//     needs to load that state; the memory stays on the source.
//   - Only if all of that succeeds does the source transfer ownership.
//   - This node asks the source to confirm that it committed the switchover with that memory and
//     has not run the guest since. A confirmation is final.

const (
	// postCopyStallTimeout is how long a guest waits for unreachable memory. After that the memory
	// counts as lost and the guest is booted.
	postCopyStallTimeout = time.Minute
	// pageRequestTimeout limits one page request.
	pageRequestTimeout = 5 * time.Second
	// confirmTimeout is how long the source may take to confirm the switchover.
	confirmTimeout = 10 * time.Second
	// incomingTimeout limits starting the incoming QEMU, and loading its device state.
	incomingTimeout = 15 * time.Second
)

// incomingMigration is the destination's state of one post-copy migration.
type incomingMigration struct {
	memory      records.IncomingPostCopy
	ready       chan error    // receives the result of starting the incoming QEMU; capacity 1
	requestDone chan struct{} // closed when servePostCopy has finished with the source's connection

	mu          sync.Mutex
	machine     *state.Machine
	pull        *postcopy.MemoryPull
	loaded      bool
	wasRunning  bool // the guest was running, not paused, when the source stopped it
	aborted     bool
	connections []byte // set with loaded
}

// incomingSlot passes an incoming post-copy migration from the connection handler to
// Standby.maintain, the goroutine that starts the QEMU for it.
type incomingSlot struct {
	mu   sync.Mutex
	next *incomingMigration
}

func (a *incomingSlot) put(next *incomingMigration) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.next = next
}

// take removes and returns the expected migration, or nil if there is none.
func (a *incomingSlot) take() *incomingMigration {
	a.mu.Lock()
	defer a.mu.Unlock()
	next := a.next
	a.next = nil
	return next
}

// PostCopyEndpoint groups a Secondary's operations for post-copy migration, as destination and as
// source.
type PostCopyEndpoint struct{ *Secondary }

// PostCopyEndpoint returns the guest's post-copy operations.
func (s *Secondary) PostCopyEndpoint() PostCopyEndpoint { return PostCopyEndpoint{s} }

// servePostCopy handles the owner's request to migrate a guest to this node with post-copy.
func (h *Service) servePostCopy(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(2*incomingTimeout, 10*time.Second)
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	var request records.PostCopyRequest
	var s PostCopyEndpoint
	var a *incomingMigration
	err := transport.ServeCall(conn, &request, func() (_ any, err error) {
		secondary, err := h.lookup(hello)
		if err != nil {
			return nil, err
		}
		s = secondary.PostCopyEndpoint()
		a, err = s.Standby.prepareIncoming(ctx, hello.Node, request)
		return struct{}{}, err
	})
	if a != nil {
		defer close(a.requestDone)
	}
	var deviceState records.PostCopyDeviceState
	if err == nil {
		err = transport.ServeCall(conn, &deviceState, func() (any, error) { return struct{}{}, s.loadDevices(ctx, a, deviceState) })
	}
	if err != nil {
		h.Runner.Log.Info("the incoming post-copy migration failed", "guest", hello.Guest, "reason", err)
		return
	}
	if transport.ServeCall(conn, &records.PostCopyAbort{}, func() (any, error) { return struct{}{}, nil }) == nil {
		return
	}
	// Wait until the lease core learns the new owner, possibly through the third vote.
	timeoutCtx, cancel := context.WithTimeout(ctx, postCopyStallTimeout)
	defer cancel()
	_ = s.guest.Await(timeoutCtx, func(now *state.State) bool { return now.Epoch() != request.Epoch })
}

// loadDevices loads the device state into the incoming QEMU and serves the page faults that this
// causes.
func (s PostCopyEndpoint) loadDevices(ctx context.Context, a *incomingMigration, deviceState records.PostCopyDeviceState) error {
	ctx, cancel := context.WithTimeout(ctx, incomingTimeout)
	defer cancel()
	a.mu.Lock()
	m := a.machine
	a.mu.Unlock()
	screen, err := s.fetchVideoMemory(ctx, a)
	if err != nil {
		return err
	}
	feed, err := m.LoadPostcopy(ctx, s.host.Runner.Host, deviceState.Devices, screen)
	if err != nil {
		return err
	}
	loaded := make(chan struct{})
	p := s.newPull(feed, a.memory, loaded)
	if !a.setPull(p, deviceState.Ran) {
		p.Close()
		return errors.New("the incoming QEMU exited")
	}
	p.StartBackgroundFetch() // prefetch: pages that arrive now will not stall the guest
	if err := m.AwaitPostcopyLoaded(ctx); err != nil {
		return err
	}
	close(loaded)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.loaded, a.connections = true, deviceState.Connections
	return nil
}

func (a *incomingMigration) setPull(p *postcopy.MemoryPull, wasRunning bool) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.aborted {
		return false
	}
	a.pull, a.wasRunning = p, wasRunning
	return true
}

// abort stops pulling memory for a QEMU that will not run the guest.
func (a *incomingMigration) abort() {
	a.mu.Lock()
	p := a.pull
	a.aborted = true
	a.mu.Unlock()
	if p != nil {
		p.Close()
	}
}

// fetchVideoMemory reads the guest's video memory from the source. It returns nil if the guest has
// none.
func (s PostCopyEndpoint) fetchVideoMemory(ctx context.Context, a *incomingMigration) ([]byte, error) {
	spec := s.guest.Spec()
	if spec.VideoMemory() == 0 {
		return nil, nil
	}
	conn, err := s.dialPages(ctx, records.PostCopyPagesRequest{Token: a.memory.Token})
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return postcopy.FetchMemoryRange(conn, int64(spec.RAMSize()), int(spec.VideoMemory()))
}

// newPull creates the postcopy.MemoryPull that fetches the guest's memory from the source.
func (s PostCopyEndpoint) newPull(feed postcopy.GuestMemory, memory records.IncomingPostCopy, devicesLoaded <-chan struct{}) *postcopy.MemoryPull {
	return postcopy.StartMemoryPull(postcopy.MemoryPullConfig{
		Memory: feed, Size: int64(s.guest.Spec().RAMSize()), DevicesLoaded: devicesLoaded, ReconnectTimeout: postCopyStallTimeout, Log: s.guest.Log,
		Dial: func(ctx context.Context) (*wire.Conn, error) {
			return s.dialPages(ctx, records.PostCopyPagesRequest{Token: memory.Token})
		},
	})
}

// dialPages connects to the node that holds the guest's memory. The error wraps postcopy.ErrGone if
// that node no longer has the memory.
func (s PostCopyEndpoint) dialPages(ctx context.Context, request records.PostCopyPagesRequest) (*wire.Conn, error) {
	options := wire.Options{ReadTimeout: pageRequestTimeout, WriteTimeout: pageRequestTimeout}
	conn, err := s.host.Peers.DialBulk(ctx, s.partner(), records.PurposePages, s.guest.ID, options)
	if err != nil {
		return nil, err
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	err = transport.Call(conn, request, &struct{}{})
	if !stop() && err == nil {
		err = context.Cause(ctx)
	}
	if err == nil {
		return conn, nil
	}
	conn.Close()
	if refused := new(wire.RefusedError); errors.As(err, &refused) && refused.Code == string(model.NotFound) {
		return nil, fmt.Errorf("%w: %w", postcopy.ErrGone, err)
	}
	return nil, err
}

// resumeIncoming resumes a guest that was migrated here with post-copy. It returns nil, nil if
// there is no such guest. After an error the guest's memory is lost, but its disks are as the guest
// left them.
func (s PostCopyEndpoint) resumeIncoming(ctx context.Context, failover ha.TakeOver) (*state.Machine, error) {
	if s.Standby.qemu == nil || s.Standby.qemu.incoming == nil {
		s.reportMissedSwitchover(ctx, failover)
		return nil, nil
	}
	a, m := s.Standby.qemu.incoming, s.Standby.qemu.Machine
	err := s.activateIncoming(ctx, failover, a, m)
	if err != nil {
		s.Standby.Stop(err.Error())
		return nil, fmt.Errorf("resume the guest after the post-copy switchover: %w", err)
	}
	s.Standby.markPromoted()
	return m, nil
}

// reportMissedSwitchover logs an event if a post-copy switchover was committed while no agent was
// running here to resume the guest.
func (s PostCopyEndpoint) reportMissedSwitchover(ctx context.Context, failover ha.TakeOver) {
	memory := s.guest.State().LocalState().PostCopy
	if memory == nil || memory.Epoch+1 != failover.Epoch {
		return
	}
	if conn, err := s.dialPages(ctx, records.PostCopyPagesRequest{Token: memory.Token, OnlyAfterSwitchover: true}); err == nil {
		conn.Close()
		s.reportMemoryLost(errors.New("the agent of this node stopped during the switchover"))
	}
}

func (s PostCopyEndpoint) reportMemoryLost(why error) {
	name := s.guest.Name()
	s.warn("memory-lost", fmt.Sprintf("%s cannot resume with the memory that it had before its migration: %s", name, events.JoinLines(why.Error())))
}

func (s PostCopyEndpoint) activateIncoming(ctx context.Context, failover ha.TakeOver, a *incomingMigration, m *state.Machine) error {
	a.mu.Lock()
	loaded, wasRunning, p, connections := a.loaded, a.wasRunning, a.pull, a.connections
	a.mu.Unlock()
	if !loaded || failover.Epoch != a.memory.Epoch+1 {
		return errors.New("a failover happened before the post-copy switchover was complete")
	}
	if err := s.confirmSwitchover(ctx, a); err != nil {
		return err
	}
	if err := m.ConnectNICs(s.guest.Spec(), connections); err != nil { // connect the NICs early, because a bridge takes a moment to start forwarding
		return err
	}
	if err := run.BlockNetworkOutputIfRequired(ctx, s.guest, m); err != nil {
		return err
	}
	targetState := s.runStateAfterResume(replica.Checkpoint{RunState: string(runStateFor(wasRunning))})
	err := s.promoteDisks(ctx, failover.Epoch, func(p *records.LocalState) {
		p.PostCopy = &a.memory
		storeResuming(p, targetState, failover.SourceInSync)
	})
	if err == nil {
		err = s.guest.Ledger().RecordQEMUStart()
	}
	if err != nil {
		return err
	}
	now := s.guest.State()
	if !now.HasLease() {
		return errors.New("the lease expired during the switchover")
	}
	m.Epoch, m.PostCopy = failover.Epoch, p
	if err := m.Guard().ActivateStandbyWithLease(ctx, failover.Epoch, now.LeaseDeadline()); err != nil {
		return fmt.Errorf("put the guest under its lease: %w", err)
	}
	m.StopLeaseForwarding = s.host.Runner.ForwardLeaseToGuard(s.guest, m.Guard(), failover.Epoch)
	if shouldRun := targetState == string(vm.StateRunning); failover.SourceInSync {
		m.RunStateAfterHold = runStateFor(shouldRun)
	} else if shouldRun {
		if err := m.ResumeCPUs(ctx); err != nil {
			return fmt.Errorf("resume the guest: %w", err)
		}
	}
	if err := m.AnnounceSelf(ctx); err != nil {
		s.guest.Log.Info("cannot announce the guest's new location on the network", "error", err)
	}
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Resuming = "" }); err != nil {
		s.guest.Log.Warn("cannot record that the guest was resumed; the next agent will detect it", "error", err)
	}
	return nil
}

// confirmSwitchover asks the source to confirm that it gave up the guest in migration a, so that
// the memory it serves is the guest's latest. It retries, because the source's agent may be
// restarting.
func (s PostCopyEndpoint) confirmSwitchover(ctx context.Context, a *incomingMigration) error {
	for until := time.Now().Add(confirmTimeout); ; wait.Sleep(ctx, replicaPollInterval) {
		conn, err := s.dialPages(ctx, records.PostCopyPagesRequest{Token: a.memory.Token, OnlyAfterSwitchover: true})
		if err == nil {
			return conn.Close()
		}
		if errors.Is(err, postcopy.ErrGone) || ctx.Err() != nil || time.Now().After(until) {
			return err
		}
	}
}

func runStateFor(running bool) vm.RunState {
	if running {
		return vm.StateRunning
	}
	return vm.StatePaused
}

// ResumeMemoryPull continues pulling the memory of a guest whose post-copy migration began under a
// previous agent. It returns nil if all memory is already here. It does not need a responsive QEMU
// monitor.
func (s PostCopyEndpoint) ResumeMemoryPull(ctx context.Context, qemuPID int) (*postcopy.MemoryPull, error) {
	now := s.guest.State()
	if now.LocalState().PostCopy == nil {
		return nil, nil
	}
	feed, err := vm.ReattachPostcopy(ctx, qemuPID, s.guest.Layout, now.Record().Spec.RAMSize())
	if err != nil {
		return nil, err
	}
	p := s.newPull(feed, *now.LocalState().PostCopy, nil)
	p.StartBackgroundFetch()
	return p, nil
}

// IsServingMemory reports whether this node still holds memory of the guest for its new owner to
// pull.
func (s PostCopyEndpoint) IsServingMemory() bool {
	return s.host.postCopyStore().HasCommittedMemory(s.guest.ID)
}

// ServedBytes returns how many bytes of the guest's memory this node has served, summed over all
// post-copy migrations.
func (s PostCopyEndpoint) ServedBytes() int64 { return s.servedBytes.Load() }

// FinishIncomingMigration is called when all of the guest's memory has arrived by post-copy. It
// tells the source to free its copy, and records that the migration is complete. It retries an
// unreachable source for a while; checkpoints could not reach that node meanwhile anyway.
func (s PostCopyEndpoint) FinishIncomingMigration(ctx context.Context) error {
	memory := s.guest.State().LocalState().PostCopy
	if memory == nil {
		return nil
	}
	for until := time.Now().Add(postCopyStallTimeout / 2); ctx.Err() == nil; wait.Sleep(ctx, replicaPollInterval) {
		conn, err := s.dialPages(ctx, records.PostCopyPagesRequest{Token: memory.Token, Arrived: true})
		if err == nil {
			conn.Close()
			break
		}
		if time.Now().After(until) {
			s.guest.Log.Info("cannot tell the source to free the guest's memory; it will do so in a few minutes", "node", memory.From, "reason", err)
			break
		}
	}
	if ctx.Err() != nil { // the next agent repeats the call
		return nil
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) { p.PostCopy = nil })
}
