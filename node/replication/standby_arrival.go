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

// A guest can come ahead of its memory. Its owner asks for a QEMU that waits, stops the
// guest, and has the state of its devices loaded here; pages that they need come from the
// owner's node, where the memory stays. Only when all that has worked the owner gives the
// guest away. Then this node asks the other one whether the guest was really given away
// with that memory, and did not run on there since: a yes cannot become a no any more.

const (
	// patience is how long a guest waits for memory that is out of reach. Then it has
	// lost it, and boots.
	patience = time.Minute
	// pagesBound is how long one answer with memory may take.
	pagesBound = 5 * time.Second
	// confirmBound is how long the other node may take to say that the guest is this one's.
	confirmBound = 10 * time.Second
	// standbyArriveBound is how long a QEMU may take to wait for a guest.
	standbyArriveBound = 15 * time.Second
)

// arrival is a guest that is about to come, or has come, ahead of its memory.
type arrival struct {
	memory records.Arriving
	ready  chan error    // its QEMU waits, or why it does not; capacity 1
	gone   chan struct{} // closed when the owner does not speak of it any more

	mu      sync.Mutex
	machine *state.Machine
	pull    *postcopy.Pull
	loaded  bool
	ran     bool // it is to go on
	ended   bool
}

// arrivals is the one that a Side expects.
type arrivals struct {
	mu   sync.Mutex
	next *arrival
}

func (a *arrivals) expect(next *arrival) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.next = next
}

// take gives what is expected, once.
func (a *arrivals) take() *arrival {
	a.mu.Lock()
	defer a.mu.Unlock()
	next := a.next
	a.next = nil
	return next
}

// Ahead is this node's side of a guest that comes before its memory.
type Ahead struct{ *StandbySide }

// Ahead is the same guest, as one that comes before its memory.
func (s *StandbySide) Ahead() Ahead { return Ahead{s} }

// serveArrival takes a guest from its owner.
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
	// The lease core hears whose the guest is now, perhaps by way of the witness.
	bound, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	_ = s.guest.Await(bound, func(now *state.State) bool { return now.Epoch != request.Epoch })
}

// expect has a QEMU wait for the guest.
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

// keepArrival has a QEMU wait for a guest, until the guest is this node's or does not
// come. It is keepWaiting's as long as that runs.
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
	case <-ctx.Done(): // the caller has it now
	case <-a.gone:
		if s.guest.IsMine() {
			<-ctx.Done() // any moment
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

// load gives the devices their state, and has QEMU served with the memory that they want.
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
	p.Begin() // what comes before the guest runs need not be waited for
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

// end gives the memory up with a QEMU that does not get the guest.
func (a *arrival) end() {
	a.mu.Lock()
	p := a.pull
	a.ended = true
	a.mu.Unlock()
	if p != nil {
		p.Close()
	}
}

// screenOf is what the guest's screen shows.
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

// pull has the guest's memory come.
func (s Ahead) pull(feed postcopy.Taker, memory records.Arriving) *postcopy.Pull {
	return postcopy.Start(postcopy.Config{
		Taker: feed, Size: int64(s.guest.Spec().RAM()), Patience: patience, Log: s.guest.Log,
		Dial: func(ctx context.Context) (*wire.Conn, error) {
			return s.dialPages(ctx, records.PagesRequest{Token: memory.Token})
		},
	})
}

// dialPages speaks with the node that has the guest's memory. It is an ErrGone if that is
// not there.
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

// arrived lets the guest that came go on here; nil: none did. After an error its memory is
// lost, and its disks are as it left them.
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

// sayLost tells that a guest came while no agent was here to let it go on.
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
	if err := m.Connect(); err != nil { // a bridge takes a moment until it forwards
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

// confirm asks the other node whether it has given the guest away with its memory. An agent
// that is just restarted may take a moment to say so.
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

// PullOn goes on with the memory of a guest that an earlier agent had come; nil: all of
// it is here. QEMU need not answer for that.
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

// Gives says whether this node has memory of the guest that the other one has not taken.
func (s Ahead) Gives() bool { return s.host.shelf().Has(s.guest.ID) }

// Given is how many bytes of the guest's memory have followed it from here to the other node,
// in all its moves.
func (s Ahead) Given() int64 { return s.given.Load() }

// Arrived has the other node forget the guest's memory, for all of it is here, and notes
// that. While that node is out of reach it could not protect the guest either.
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
	if ctx.Err() != nil { // the next agent says so
		return nil
	}
	return s.guest.WritePlace(func(p *records.Place) { p.Arriving = nil })
}
