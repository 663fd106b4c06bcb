package lease

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/model"
	"vmctl/store"
	"vmctl/vm/boottime"
)

// Driver runs a node's lease cores, the state machines of the lease protocol (ha.LeaseCore). One
// goroutine feeds events to the cores and executes the resulting actions in order. The Driver waits
// only for the database, because a vote must be durable before it is sent.
type Driver struct {
	db       *store.DB
	boot     boottime.Boot
	log      *slog.Logger
	lastSeen func(node string) time.Time
	events   chan input
	queries  chan func(*ha.LeaseCore)
	done     chan struct{}
	fatal    chan error // capacity 1

	leaseTime    atomic.Int64 // current lease duration
	silenceLimit atomic.Int64 // see IsReachable
	withheld     sync.Map     // epochs by UUID; see WithholdRenewals

	// Once Run has started, only its goroutine uses the remaining fields.
	handlers Handlers
	self     ha.NodeID
	core     *ha.LeaseCore // the only core of a pair; it has no guests in a grown cluster
	seats    *seat.Node    // nil in a pair
	engine   engine
	nextID   uint64
	waiting  map[uint64]chan ha.Reply
	guests   map[string]*guestEvents // by UUID
	lastArm  uint64
	pairs    map[ha.NodeID]*pairActivity

	declinesFailovers bool
}

// Handlers execute the actions of the lease cores. They are called on the Driver's goroutine, so none
// may wait for the network or a guest.
type Handlers struct {
	Guests          GuestActionHandler
	Send            func(partner, to ha.NodeID, m ha.Message) // to is the partner, or their pair's third vote
	Fence           func(ha.Fence)
	OnClusterChange func(ha.ClusterConfig)
	OnNotice        func(ha.Action) // receives informational actions, such as alarms and the reasons for decisions
	// CountVote, unless it is nil, is called in each transaction that stores decisions.
	CountVote func(*store.Tx) error
}

// input is an event for the core of a partner. Without a partner, an event about a guest goes to the
// core of the guest's current seat.
type input struct {
	partner ha.NodeID
	event   ha.Event
}

// GuestActionHandler executes the lease state machine's decisions about the guests on this node.
// Its methods must not block. The actions name guests by UUID.
type GuestActionHandler interface {
	// SetOwner receives the record of the guest's current seat, under the seat's ID.
	SetOwner(ha.GuestRecord)
	// LeaveSeat reports that this node has no current seat of the guest, and must not run or resume it.
	LeaveSeat(uuid string)
	RenewLease(ha.RenewLease)
	TakeOver(ha.TakeOver)
	Yield(ha.GiveUpOwnership)
	ConfirmReplicaAttachment(id ha.GuestID, epoch, request uint64, attached bool)
	ConfirmOutputMayOpen(ha.OutputMayOpen)
	CountAckedLeaseChange(ha.RecordChangeReplicated)
}

// NewDriver returns a Driver that has no state machine yet. Call Load to create it. lastSeen
// returns when the last message from a node arrived, or the zero Time if none has.
func NewDriver(db *store.DB, boot boottime.Boot, log *slog.Logger, lastSeen func(node string) time.Time) *Driver {
	return &Driver{
		db: db, boot: boot, log: log, lastSeen: lastSeen,
		events:  make(chan input, 1024),
		queries: make(chan func(*ha.LeaseCore)),
		done:    make(chan struct{}),
		fatal:   make(chan error, 1),
		waiting: map[uint64]chan ha.Reply{},
		guests:  map[string]*guestEvents{},
	}
}

// LeaseDuration returns the current lease duration.
func (d *Driver) LeaseDuration() time.Duration { return time.Duration(d.leaseTime.Load()) }

// SetLeaseDuration sets the result of LeaseDuration. Zero means the default.
func (d *Driver) SetLeaseDuration(lease time.Duration) {
	d.leaseTime.Store(int64(cmp.Or(lease, ha.DefaultLeaseTiming().Lease)))
}

// FatalErrors returns a channel that receives an error if a database write of the lease protocol
// may or may not have reached the disk. The agent must then exit, because only reopening the
// database shows what was stored.
func (d *Driver) FatalErrors() <-chan error { return d.fatal }

// Run feeds events and clock ticks to the lease state machine until ctx is done, and passes its
// actions to handlers.
func (d *Driver) Run(ctx context.Context, handlers Handlers) {
	defer close(d.done)
	d.handlers = handlers
	ticker := time.NewTicker(ha.DefaultLeaseTiming().Tick)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case event := <-d.events:
			d.stepQueued(event)
		case query := <-d.queries:
			query(d.core)
		case <-ticker.C:
			for _, partner := range d.engine.Partners() {
				d.step(input{partner, ha.Tick{}})
			}
			d.updateSilenceLimit()
		}
	}
}

// Deliver queues a received message for the lease state machine. If the queue is full the message
// is dropped, which the protocol tolerates like any packet loss.
func (d *Driver) Deliver(partner ha.NodeID, m ha.Message) {
	select {
	case d.events <- input{partner, ha.Received{Message: m}}:
	default:
	}
}

// ReportKernelSilence passes ha.PeerKernelSilent to the core for a partner. If the queue is full the report is
// dropped, because it would be stale when its turn came.
func (d *Driver) ReportKernelSilence(partner ha.NodeID, silence time.Duration) {
	select {
	case d.events <- input{partner, ha.PeerKernelSilent{For: silence}}:
	default:
	}
}

// Submit queues a local event for the lease state machine. Local events must not be lost, so Submit
// blocks while the queue is full.
func (d *Driver) Submit(event ha.Event) { d.SubmitToPair("", event) }

// SubmitToPair is like Submit for an event that is about a pair rather than a guest.
func (d *Driver) SubmitToPair(partner ha.NodeID, event ha.Event) {
	select {
	case d.events <- input{partner, event}:
	case <-d.done:
	}
}

// WithLeaseStateMachine calls query on the goroutine that owns the lease state machine, and waits for it to
// return. In a grown cluster, the core that it passes has no peer and no guests.
func (d *Driver) WithLeaseStateMachine(ctx context.Context, query func(*ha.LeaseCore)) error {
	ran := make(chan struct{})
	select {
	case d.queries <- func(c *ha.LeaseCore) { query(c); close(ran) }:
		<-ran
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-d.done:
		return errStopping()
	}
}

// SubmitAndWait sends a request to the lease state machine and waits for the reply. newRequestEvent
// builds the request, which must carry the given ID.
func (d *Driver) SubmitAndWait(ctx context.Context, newRequestEvent func(id uint64) ha.Event) error {
	return d.request(ctx, func(id uint64) { d.step(input{event: newRequestEvent(id)}) })
}

// request calls submit on the state machine's goroutine, and waits for the reply with that ID.
func (d *Driver) request(ctx context.Context, submit func(id uint64)) error {
	reply := make(chan ha.Reply, 1)
	err := d.WithLeaseStateMachine(ctx, func(*ha.LeaseCore) {
		d.nextID++
		d.waiting[d.nextID] = reply
		submit(d.nextID)
	})
	if err != nil {
		return err
	}
	select { // prefer a finished reply, even if ctx is already done
	case r := <-reply:
		return replyError(r)
	default:
	}
	select {
	case r := <-reply:
		return replyError(r)
	case <-ctx.Done():
		return ctx.Err()
	case <-d.done:
		return errStopping()
	}
}

func errStopping() error { return model.Errorf(model.Unreachable, "the agent is stopping") }

// replyError converts a refusal by the lease state machine to an API error. It returns nil for
// success.
func replyError(r ha.Reply) error {
	codes := map[ha.ReplyCode]model.Code{
		ha.CodeNotFound: model.NotFound, ha.CodeConflict: model.Conflict, ha.CodeNotOwner: model.Conflict, ha.CodeUnsafe: model.Unsafe,
		ha.CodeOutdated: model.Unsafe, ha.CodeUnreachable: model.Unreachable, ha.CodeStorage: model.Failed, ha.CodeInvalid: model.Usage,
	}
	if r.Code == ha.OK {
		return nil
	}
	code, known := codes[r.Code]
	if !known {
		code = model.Failed
	}
	return &model.Error{Code: code, Message: r.Text}
}

func (d *Driver) now() ha.Time { return ha.Time(d.boot.NowNS()) }

// step feeds one event to the lease state machine and executes the resulting actions.
func (d *Driver) step(in input) {
	if in, ok := d.route(d.withoutDeclined(in)); ok {
		d.apply(d.engine.Step(d.now(), in.partner, in.event))
	}
}

// apply stores the output of a step in one transaction, and then executes its actions. If the
// transaction fails, the state machine undoes the step.
func (d *Driver) apply(out seat.Output) {
	if err := d.persist(out); err != nil {
		d.log.Error("cannot store a decision", "error", err)
		if errors.Is(err, store.ErrUncertain) {
			// The write may or may not have reached the disk, and only a restart of the agent
			// can find out.
			select {
			case d.fatal <- err:
			default:
			}
		}
		out = seat.Output{Actions: d.engine.PersistFailed(d.now(), err.Error())}
	}
	for _, id := range out.Ended {
		d.endSeat(id, out.Writes)
	}
	for _, write := range out.Writes {
		switch a := write.Action.(type) {
		case ha.PersistCluster:
			if d.seats == nil {
				d.SetLeaseDuration(a.Cluster.Lease)
				d.updateSilenceLimit()
				d.handlers.OnClusterChange(a.Cluster)
			}
		case ha.PersistGuestRecord:
			if id := seat.Of(a.Record.Guest); d.isCurrent(id) {
				d.enterSeat(id)
				d.handlers.Guests.SetOwner(a.Record)
			}
		}
	}
	for _, action := range out.Actions {
		d.execute(action.Partner, action.Action)
	}
}

func (d *Driver) execute(partner ha.NodeID, action ha.Action) {
	switch a := action.(type) {
	case ha.Send:
		if !d.suppresses(partner, a) {
			d.handlers.Send(partner, a.To, d.withoutWithheld(a.Message))
		}
	case ha.RenewLease:
		a.Guest, a.Arm = uuidOf(a.Guest), d.publicArm(seat.Of(a.Guest), a.Arm)
		d.handlers.Guests.RenewLease(a)
	case ha.TakeOver:
		a.Guest = uuidOf(a.Guest)
		d.handlers.Guests.TakeOver(a)
	case ha.GiveUpOwnership:
		a.Guest = uuidOf(a.Guest)
		d.handlers.Guests.Yield(a)
	case ha.ReplicaMarkedOutdated:
		d.handlers.Guests.ConfirmReplicaAttachment(uuidOf(a.Guest), a.Epoch, a.Request, false)
	case ha.ReplicaMarkedInSync:
		d.handlers.Guests.ConfirmReplicaAttachment(uuidOf(a.Guest), a.Epoch, a.Request, true)
	case ha.OutputMayOpen:
		a.Guest = uuidOf(a.Guest)
		d.handlers.Guests.ConfirmOutputMayOpen(a)
	case ha.RecordChangeReplicated:
		if d.isCurrent(seat.Of(a.Guest)) {
			a.Guest = uuidOf(a.Guest)
			d.handlers.Guests.CountAckedLeaseChange(a)
		}
	case ha.Fence:
		d.handlers.Fence(a)
	case ha.Reply:
		if waiting := d.waiting[a.ID]; waiting != nil {
			waiting <- a
			delete(d.waiting, a.ID)
		}
	case ha.GuestRemoved:
		if d.seats == nil { // in a grown cluster, the end of a seat is not the end of its guest
			delete(d.guests, seat.Of(a.Guest).UUID)
			d.handlers.OnNotice(ha.GuestRemoved{Guest: uuidOf(a.Guest)})
		}
	case ha.DecisionExplanation:
		if d.isCurrent(seat.Of(a.Guest)) {
			a.Guest = uuidOf(a.Guest)
			d.handlers.OnNotice(a)
		}
	case ha.Alarm:
		if alarm, ok := d.publicAlarm(a); ok {
			d.handlers.OnNotice(alarm)
		}
	}
}
