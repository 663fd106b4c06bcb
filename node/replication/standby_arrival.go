package replication

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/migrate/postcopy"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/snapshot/replica"
	"vmctl/snapshot/wire"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// A post-copy migration reaches this node in these steps. The owner asks for an incoming QEMU,
// pauses the guest and sends its device state. Pages needed to load that state are pulled from the
// owner, where the memory stays. Only if all of that succeeds does the owner transfer ownership.
// This node then asks the source to confirm that it committed the switchover with that memory and
// has not run the guest since. A confirmation is final.

const (
	// postCopyStallTimeout is how long a guest waits for unreachable memory. After that the memory
	// counts as lost and the guest is booted.
	patience = time.Minute
	// pageRequestTimeout limits one page request.
	pagesBound = 5 * time.Second
	// confirmTimeout is how long the source may take to confirm the switchover.
	confirmBound = 10 * time.Second
	// incomingTimeout limits starting the incoming QEMU, and loading its device state.
	standbyArriveBound = 15 * time.Second
)

// incomingMigration is the destination's state of one post-copy migration.
type arrival struct {
	memory records.Arriving
	ready  chan error    // receives the result of starting the incoming QEMU; capacity 1
	gone   chan struct{} // closed when the source's request has ended

	mu      sync.Mutex
	machine *state.Machine
	pull    *postcopy.Pull
	loaded  bool
	ran     bool // the guest was running and is to resume
	ended   bool
}

// incomingSlot passes an expected migration from the connection handler to maintainStandby.
type arrivals struct {
	mu   sync.Mutex
	next *arrival
}

func (a *arrivals) expect(next *arrival) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.next = next
}

// take removes and returns the expected migration, or nil if there is none.
func (a *arrivals) take() *arrival {
	a.mu.Lock()
	defer a.mu.Unlock()
	next := a.next
	a.next = nil
	return next
}

// PostCopy groups a Secondary's operations for post-copy migration, as destination and as source.
type Ahead struct{ *StandbySide }

// PostCopy returns the guest's post-copy operations.
func (s *StandbySide) Ahead() Ahead { return Ahead{s} }

// servePostCopy handles the owner's request to migrate a guest to this node with post-copy.
func (h *StandbyHost) serveArrival(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(2*standbyArriveBound, 10*time.Second)
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	var request records.ArriveRequest
	var s Ahead
	var a *arrival
	err := transport.Answer(conn, &request, func() (_ any, err error) {
		side, err := h.find(hello)
		if err != nil {
			return nil, err
		}
		s = side.Ahead()
		a, err = s.expect(ctx, hello.Node, request)
		return struct{}{}, err
	})
	if a != nil {
		defer close(a.gone)
	}
	var coming records.ArriveState
	if err == nil {
		err = transport.Answer(conn, &coming, func() (any, error) { return struct{}{}, s.load(ctx, a, coming) })
	}
	if err != nil {
		h.Runner.Log.Info("the guest does not come ahead of its memory", "guest", hello.Guest, "reason", err)
		return
	}
	if transport.Answer(conn, &records.ArriveNot{}, func() (any, error) { return struct{}{}, nil }) == nil {
		return
	}
	// Wait until the lease core learns the new owner, possibly through the witness.
	bound, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	_ = s.guest.Await(bound, func(now *state.State) bool { return now.Epoch != request.Epoch })
}

// prepareIncoming has maintainStandby start an incoming QEMU, and waits until that QEMU is ready.
func (s Ahead) expect(ctx context.Context, from string, request records.ArriveRequest) (*arrival, error) {
	now := s.guest.Now()
	if now.Owner != ha.NodeID(from) || now.Epoch != request.Epoch || now.Place.Prepared != request.Epoch {
		return nil, refuse(api.Conflict, "this node has no replica of the guest at epoch %d", request.Epoch)
	}
	a := &arrival{memory: records.Arriving{Epoch: request.Epoch, Token: request.Token, From: from}, ready: make(chan error, 1), gone: make(chan struct{})}
	s.arrivals.expect(a)
	ctx, cancel := context.WithTimeout(ctx, standbyArriveBound)
	defer cancel()
	select {
	case err := <-a.ready:
		if err != nil {
			err = refuse(api.Conflict, "no QEMU can wait for the guest: %v", err)
		}
		return a, err
	case <-ctx.Done():
		return a, refuse(api.Failed, "no QEMU waits for the guest within %v", standbyArriveBound)
	}
}

// runIncoming starts the incoming QEMU and supervises it until this node owns the guest or the
// migration is aborted. It runs on the goroutine of maintainStandby.
func (s Ahead) keepArrival(ctx context.Context, a *arrival) {
	s.EndWaiting("the guest itself is about to come")
	if err := s.guest.WritePlace(func(p *records.Place) { p.Arriving = &a.memory }); err != nil {
		a.ready <- err
		return
	}
	defer func() {
		if s.waiting != nil {
			return
		}
		if err := s.guest.WritePlace(func(p *records.Place) { p.Arriving = nil }); err != nil {
			s.guest.Log.Warn("cannot store that the guest did not come", "error", err)
		}
	}()
	m, err := s.startArrival(ctx)
	if err != nil {
		a.ready <- err
		return
	}
	a.mu.Lock()
	a.machine = m
	a.mu.Unlock()
	s.waiting = &waiting{Machine: m, born: time.Now(), arrival: a}
	a.ready <- nil
	select {
	case <-ctx.Done(): // the caller takes over the QEMU
	case <-a.gone:
		if s.guest.IsMine() {
			<-ctx.Done() // the role change is imminent
			return
		}
		s.EndWaiting("the guest did not come")
	case <-m.Done():
		s.EndWaiting("its QEMU has ended")
	}
}

func (s Ahead) startArrival(ctx context.Context) (*state.Machine, error) {
	prepared := s.guest.Now().Place.Prepared
	request := s.host.Runner.Request(s.guest, prepared+1, guard.Forever, vm.Options{Incoming: true, Ahead: true, Replica: true, Offline: true})
	machine, err := vm.Start(ctx, s.host.Runner.Platform, request)
	if err != nil {
		return nil, err
	}
	m := &state.Machine{Machine: machine, Epoch: prepared}
	if err := m.ExpectMemory(ctx); err != nil {
		m.KillNow()
		<-m.Done()
		m.Close()
		s.host.Runner.Sweep(s.guest)
		return nil, err
	}
	return m, nil
}

// loadDevices loads the device state into the incoming QEMU and serves the page faults that this
// causes.
func (s Ahead) load(ctx context.Context, a *arrival, coming records.ArriveState) error {
	ctx, cancel := context.WithTimeout(ctx, standbyArriveBound)
	defer cancel()
	a.mu.Lock()
	m := a.machine
	a.mu.Unlock()
	screen, err := s.screenOf(ctx, a)
	if err != nil {
		return err
	}
	feed, err := m.LoadAhead(ctx, s.host.Runner.Host, coming.Devices, screen)
	if err != nil {
		return err
	}
	p := s.pull(feed, a.memory)
	if !a.begin(p, coming.Ran) {
		p.Close()
		return errors.New("its QEMU has ended")
	}
	p.Begin() // prefetch: pages that arrive now will not stall the guest
	if err := m.AwaitLoaded(ctx); err != nil {
		return err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.loaded = true
	return nil
}

func (a *arrival) begin(p *postcopy.Pull, ran bool) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.ended {
		return false
	}
	a.pull, a.ran = p, ran
	return true
}

// abort stops pulling memory for a QEMU that will not run the guest.
func (a *arrival) end() {
	a.mu.Lock()
	p := a.pull
	a.ended = true
	a.mu.Unlock()
	if p != nil {
		p.Close()
	}
}

// fetchVideoMemory reads the guest's video memory from the source. It returns nil if the guest has
// none.
func (s Ahead) screenOf(ctx context.Context, a *arrival) ([]byte, error) {
	spec := s.guest.Spec()
	if spec.VideoMemory() == 0 {
		return nil, nil
	}
	conn, err := s.dialPages(ctx, records.PagesRequest{Token: a.memory.Token})
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return postcopy.Read(conn, int64(spec.RAM()), int(spec.VideoMemory()))
}

// newPull creates the postcopy.Pull that fetches the guest's memory from the source.
func (s Ahead) pull(feed postcopy.Taker, memory records.Arriving) *postcopy.Pull {
	return postcopy.Start(postcopy.Config{
		Taker: feed, Size: int64(s.guest.Spec().RAM()), Patience: patience, Log: s.guest.Log,
		Dial: func(ctx context.Context) (*wire.Conn, error) {
			return s.dialPages(ctx, records.PagesRequest{Token: memory.Token})
		},
	})
}

// dialPages connects to the node that holds the guest's memory. The error wraps postcopy.ErrGone if
// that node no longer has the memory.
func (s Ahead) dialPages(ctx context.Context, request records.PagesRequest) (*wire.Conn, error) {
	conn, err := s.host.Dial(ctx, records.PurposePages, s.guest.ID, wire.Options{ReadTimeout: pagesBound, WriteTimeout: pagesBound})
	if err != nil {
		return nil, err
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	err = transport.Ask(conn, request, &struct{}{})
	if !stop() && err == nil {
		err = context.Cause(ctx)
	}
	if err == nil {
		return conn, nil
	}
	conn.Close()
	if refused := new(wire.Refused); errors.As(err, &refused) && refused.Code == string(api.NotFound) {
		return nil, fmt.Errorf("%w: %w", postcopy.ErrGone, err)
	}
	return nil, err
}

// resumeIncoming resumes a guest that was migrated here with post-copy. It returns nil, nil if
// there is no such guest. After an error the guest's memory is lost, but its disks are as the guest
// left them.
func (s Ahead) arrived(ctx context.Context, taking ha.TakeOver) (*state.Machine, error) {
	if s.waiting == nil || s.waiting.arrival == nil {
		s.sayLost(ctx, taking)
		return nil, nil
	}
	a, m := s.waiting.arrival, s.waiting.Machine
	err := s.receive(ctx, taking, a, m)
	if err != nil {
		s.EndWaiting(err.Error())
		return nil, fmt.Errorf("take the guest over ahead of its memory: %w", err)
	}
	s.waiting = nil
	s.tell("", "")
	return m, nil
}

// reportMissedSwitchover logs an event if a post-copy switchover was committed while no agent was
// running here to resume the guest.
func (s Ahead) sayLost(ctx context.Context, taking ha.TakeOver) {
	memory := s.guest.Now().Place.Arriving
	if memory == nil || memory.Epoch+1 != taking.Epoch {
		return
	}
	if given, err := s.dialPages(ctx, records.PagesRequest{Token: memory.Token, Given: true}); err == nil {
		given.Close()
		s.notedLost(errors.New("the agent of this node ended in that moment"))
	}
}

func (s Ahead) notedLost(why error) {
	name := s.guest.Name()
	s.noted("memory-lost", fmt.Sprintf("%s cannot go on with the memory that it had before its migration: %s", name, events.OneLine(why.Error())))
}

func (s Ahead) receive(ctx context.Context, taking ha.TakeOver, a *arrival, m *state.Machine) error {
	a.mu.Lock()
	loaded, ran, p := a.loaded, a.ran, a.pull
	a.mu.Unlock()
	if !loaded || taking.Epoch != a.memory.Epoch+1 {
		return errors.New("it was taken over before it had come")
	}
	if err := s.confirm(ctx, a); err != nil {
		return err
	}
	if err := m.Connect(); err != nil { // early, because a bridge takes a moment to start forwarding
		return err
	}
	if err := run.Silence(ctx, s.guest, m); err != nil {
		return err
	}
	was := s.stateAfter(replica.Checkpoint{RunState: string(runState(ran))})
	err := s.takeDisks(ctx, taking.Epoch, func(p *records.Place) {
		p.Resuming, p.Arriving = was, &a.memory
	})
	if err == nil {
		err = s.guest.Ledger().BeginRun()
	}
	if err != nil {
		return err
	}
	now := s.guest.Now()
	if !now.Leased() {
		return errors.New("the lease ended while the guest came")
	}
	m.Epoch, m.Memory = taking.Epoch, p
	if err := m.Guard().Claim(ctx, taking.Epoch, now.Deadline); err != nil {
		return fmt.Errorf("put the guest under its lease: %w", err)
	}
	m.Release = s.host.Runner.KeepLease(s.guest, m.Guard(), taking.Epoch)
	if was == string(vm.StateRunning) {
		if err := m.Continue(ctx); err != nil {
			return fmt.Errorf("continue the guest: %w", err)
		}
	}
	if err := m.Announce(ctx); err != nil {
		s.guest.Log.Info("cannot tell the network where the guest runs now", "error", err)
	}
	if err := s.guest.WritePlace(func(p *records.Place) { p.Resuming = "" }); err != nil {
		s.guest.Log.Warn("cannot store that the guest goes on; the next agent will find out", "error", err)
	}
	return nil
}

// confirmSwitchover asks the source whether it committed the switchover with this memory. It
// retries, because the source's agent may be restarting.
func (s Ahead) confirm(ctx context.Context, a *arrival) error {
	for until := time.Now().Add(confirmBound); ; task.Pause(ctx, candidateEvery) {
		given, err := s.dialPages(ctx, records.PagesRequest{Token: a.memory.Token, Given: true})
		if err == nil {
			return given.Close()
		}
		if errors.Is(err, postcopy.ErrGone) || ctx.Err() != nil || time.Now().After(until) {
			return err
		}
	}
}

func runState(runs bool) vm.RunState {
	if runs {
		return vm.StateRunning
	}
	return vm.StatePaused
}

// ResumePull continues pulling the memory of a guest whose post-copy migration began under a
// previous agent. It returns nil if all memory is already here. It does not need a responsive QEMU
// monitor.
func (s Ahead) PullOn(ctx context.Context, pid int) (*postcopy.Pull, error) {
	now := s.guest.Now()
	if now.Place.Arriving == nil {
		return nil, nil
	}
	feed, err := vm.FindFeed(ctx, pid, s.guest.Layout, now.Record.Spec.RAM())
	if err != nil {
		return nil, err
	}
	p := s.pull(feed, *now.Place.Arriving)
	p.Begin()
	return p, nil
}

// IsServing reports whether this node still holds memory of the guest for the other node to pull.
func (s Ahead) Gives() bool { return s.host.shelf().Has(s.guest.ID) }

// ServedBytes returns how many bytes of the guest's memory this node has served, summed over all
// post-copy migrations.
func (s Ahead) Given() int64 { return s.given.Load() }

// Finish tells the source to free the guest's memory, all of which has arrived, and records that
// the migration is complete. Retrying for a while costs nothing: an unreachable source could not
// hold the guest's replica either.
func (s Ahead) Arrived(ctx context.Context) error {
	memory := s.guest.Now().Place.Arriving
	if memory == nil {
		return nil
	}
	for until := time.Now().Add(patience / 2); ctx.Err() == nil; task.Pause(ctx, candidateEvery) {
		conn, err := s.dialPages(ctx, records.PagesRequest{Token: memory.Token, Arrived: true})
		if err == nil {
			conn.Close()
			break
		}
		if time.Now().After(until) {
			s.guest.Log.Info("the other node keeps the guest's memory for some minutes", "reason", err)
			break
		}
	}
	if ctx.Err() != nil { // the next agent repeats the call
		return nil
	}
	return s.guest.WritePlace(func(p *records.Place) { p.Arriving = nil })
}
