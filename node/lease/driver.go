package lease

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/guard"
)

// Driver runs the lease core, the state machine of the lease protocol (ha.LeaseCore). One goroutine
// feeds events to the core and executes the resulting actions in order. None of the Driver's
// callbacks may wait for the network or a guest. The Driver waits only for the database, because a
// vote must be durable before it is sent.
type Driver struct {
	// These fields must be set before Run.
	Guests          GuestActionHandler
	Send            func(to ha.NodeID, m ha.Message)
	Fence           func(ha.Fence)
	OnClusterChange func(ha.ClusterConfig)
	OnNotice        func(ha.Action) // receives the core's informational actions, such as alarms and the reasons for decisions

	core      *ha.LeaseCore
	db        *store.DB
	tick      time.Duration
	leaseTime atomic.Int64 // current lease duration
	log       *slog.Logger
	events    chan ha.Event
	queries   chan func(*ha.LeaseCore)
	done      chan struct{}
	fatal     chan error // capacity 1

	nextID  uint64
	waiting map[uint64]chan ha.Reply
}

// GuestActionHandler executes the lease state machine's decisions about the guests on this node.
// Its methods must not block.
type GuestActionHandler interface {
	SetOwner(ha.GuestRecord)
	RenewLease(ha.RenewLease)
	TakeOver(ha.TakeOver)
	Yield(ha.GiveUpOwnership)
	ConfirmReplicaAttachment(id ha.GuestID, epoch uint64, attached bool)
	CountAckedLeaseChange(ha.RecordChangeReplicated)
}

// NewDriver returns a Driver that has no state machine yet. Call Load to create it.
func NewDriver(db *store.DB, log *slog.Logger) *Driver {
	return &Driver{
		db: db, log: log,
		events:  make(chan ha.Event, 1024),
		queries: make(chan func(*ha.LeaseCore)),
		done:    make(chan struct{}),
		fatal:   make(chan error, 1),
		waiting: map[uint64]chan ha.Reply{},
	}
}

// Load creates the lease state machine from the stored state and returns the stored lease records.
// Once Run has started, Load may only be called on the state machine's goroutine.
func (d *Driver) Load(selfName string, agentStartCount uint64) ([]ha.GuestRecord, error) {
	setup := ha.LeaseCoreSetup{Self: ha.NodeID(selfName), AgentStartCount: agentStartCount, Timing: ha.DefaultLeaseTiming(), Start: ha.Time(guard.BoottimeNS())}
	err := d.db.View(func(tx *store.Tx) error {
		shared, err := records.ClusterConfig.Get(tx, store.SingletonKey)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		setup.Cluster = shared.Value
		rows, err := records.Leases.List(tx, "")
		for _, row := range rows {
			setup.Records = append(setup.Records, row.Value)
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("load the leases: %w", err)
	}
	d.tick = setup.Timing.Tick
	if d.core, err = ha.NewLeaseCore(setup); err == nil {
		d.updateLeaseTime(d.core.Status().Cluster)
	}
	return setup.Records, err
}

// LeaseDuration returns the current lease duration.
func (d *Driver) LeaseDuration() time.Duration { return time.Duration(d.leaseTime.Load()) }

func (d *Driver) updateLeaseTime(c ha.ClusterConfig) {
	if c.Lease == 0 {
		c.Lease = ha.DefaultLeaseTiming().Lease
	}
	d.leaseTime.Store(int64(c.Lease))
}

// FatalErrors returns a channel that receives an error if a database write of the lease protocol
// may or may not have reached the disk. The agent must then exit, because only reopening the
// database shows what was stored.
func (d *Driver) FatalErrors() <-chan error { return d.fatal }

// Run feeds events and clock ticks to the lease state machine until ctx is done.
func (d *Driver) Run(ctx context.Context) {
	defer close(d.done)
	ticker := time.NewTicker(d.tick)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case event := <-d.events:
			d.step(event)
		case query := <-d.queries:
			query(d.core)
		case <-ticker.C:
			d.step(ha.Tick{})
		}
	}
}

// Deliver queues a received message for the lease state machine. If the queue is full the message
// is dropped, which the protocol tolerates like any packet loss.
func (d *Driver) Deliver(m ha.Message) {
	select {
	case d.events <- ha.Received{Message: m}:
	default:
	}
}

// Submit queues a local event for the lease state machine. Local events must not be lost, so Submit
// blocks while the queue is full.
func (d *Driver) Submit(event ha.Event) {
	select {
	case d.events <- event:
	case <-d.done:
	}
}

// WithLeaseStateMachine calls query on the goroutine that owns the lease state machine, and waits for it to
// return.
func (d *Driver) WithLeaseStateMachine(ctx context.Context, query func(*ha.LeaseCore)) error {
	ran := make(chan struct{})
	select {
	case d.queries <- func(c *ha.LeaseCore) { query(c); close(ran) }:
		<-ran
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-d.done:
		return model.Errorf(model.Unreachable, "the agent is stopping")
	}
}

// SubmitAndWait sends a request to the lease state machine and waits for the reply. newRequestEvent
// builds the request, which must carry the given ID.
func (d *Driver) SubmitAndWait(ctx context.Context, newRequestEvent func(id uint64) ha.Event) error {
	reply := d.newReplyChan()
	err := d.WithLeaseStateMachine(ctx, func(*ha.LeaseCore) {
		d.nextID++
		d.waiting[d.nextID] = reply
		d.step(newRequestEvent(d.nextID))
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
		return model.Errorf(model.Unreachable, "the agent is stopping")
	}
}

func (d *Driver) newReplyChan() chan ha.Reply { return make(chan ha.Reply, 1) }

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

// step feeds one event to the lease state machine and executes the resulting actions. If an action
// that writes to the database fails, step drops the remaining actions and reports the failure to
// the state machine.
func (d *Driver) step(event ha.Event) {
	for event != nil {
		actions := d.core.Step(ha.Time(guard.BoottimeNS()), event)
		event = nil
		rest, err := d.persist(actions)
		if err != nil {
			d.log.Error("cannot store a decision", "error", err)
			if errors.Is(err, store.ErrUncertain) {
				// The write may or may not have reached the disk, and only a restart of the agent
				// can find out.
				select {
				case d.fatal <- err:
				default:
				}
			}
			event = ha.PersistFailed{Err: err.Error()}
			continue
		}
		for _, action := range rest {
			d.execute(action)
		}
	}
}

// persist executes the actions that write to the database, in one transaction, and returns the
// other actions. The database actions are always at the start of the list.
func (d *Driver) persist(actions []ha.Action) ([]ha.Action, error) {
	n := 0
	for n < len(actions) && isDurable(actions[n]) {
		n++
	}
	if n == 0 {
		return actions, nil
	}
	err := d.db.Update(func(tx *store.Tx) error {
		for _, action := range actions[:n] {
			if err := storeDecision(tx, action); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	for _, action := range actions[:n] {
		switch a := action.(type) {
		case ha.PersistCluster:
			d.updateLeaseTime(a.Cluster)
			d.OnClusterChange(a.Cluster)
		case ha.PersistGuestRecord:
			d.Guests.SetOwner(a.Record)
		}
	}
	return actions[n:], nil
}

func isDurable(action ha.Action) bool {
	switch action.(type) {
	case ha.PersistGuestRecord, ha.PersistCluster, ha.EraseGuestRecord:
		return true
	}
	return false
}

func storeDecision(tx *store.Tx, action ha.Action) error {
	switch a := action.(type) {
	case ha.PersistGuestRecord:
		if err := storeEpochEnd(tx, a.Record); err != nil {
			return err
		}
		_, err := records.Leases.PutWithEpoch(tx, string(a.Record.Guest), a.Record, a.Record.Epoch)
		return err
	case ha.PersistCluster:
		_, err := records.ClusterConfig.Put(tx, store.SingletonKey, a.Cluster)
		return err
	case ha.EraseGuestRecord:
		return errors.Join(records.Leases.DeleteIfExists(tx, string(a.Guest)), records.FailoverWriteLossRecords.DeleteIfExists(tx, string(a.Guest)))
	}
	return fmt.Errorf("no way to store %T", action)
}

// storeEpochEnd does nothing unless the lease record next gives a guest a new owner. It then stores
// the old owner's epoch and whether the replica was in sync, which later shows whether the failover
// lost any writes.
func storeEpochEnd(tx *store.Tx, next ha.GuestRecord) error {
	before, err := records.Leases.Get(tx, string(next.Guest))
	if errors.Is(err, store.ErrNotFound) || err == nil && before.Value.Owner == next.Owner {
		return nil
	}
	if err != nil {
		return err
	}
	_, err = records.FailoverWriteLossRecords.Put(tx, string(next.Guest), records.FailoverWriteLossRecord{Epoch: before.Value.Epoch, Whole: !before.Value.Outdated})
	return err
}

func (d *Driver) execute(action ha.Action) {
	switch a := action.(type) {
	case ha.Send:
		d.Send(a.To, a.Message)
	case ha.RenewLease:
		d.Guests.RenewLease(a)
	case ha.TakeOver:
		d.Guests.TakeOver(a)
	case ha.GiveUpOwnership:
		d.Guests.Yield(a)
	case ha.ReplicaMarkedOutdated:
		d.Guests.ConfirmReplicaAttachment(a.Guest, a.Epoch, false)
	case ha.ReplicaMarkedInSync:
		d.Guests.ConfirmReplicaAttachment(a.Guest, a.Epoch, true)
	case ha.RecordChangeReplicated:
		d.Guests.CountAckedLeaseChange(a)
	case ha.Fence:
		d.Fence(a)
	case ha.Reply:
		if waiting := d.waiting[a.ID]; waiting != nil {
			waiting <- a
			delete(d.waiting, a.ID)
		}
	default:
		d.OnNotice(action)
	}
}
