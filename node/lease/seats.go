package lease

import (
	"context"
	"errors"
	"time"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/store"
)

// This file has the operations that exist only in a grown cluster.

var errNotGrown = model.Errorf(model.Conflict, "this node is not in a grown cluster")

// withSeats calls do on the state machine's goroutine.
func (d *Driver) withSeats(ctx context.Context, do func() error) (failure error) {
	err := d.WithLeaseStateMachine(ctx, func(*ha.LeaseCore) {
		if failure = errNotGrown; d.seats != nil {
			failure = do()
		}
	})
	return errors.Join(err, failure)
}

// requestOfSeats is like request. submit returns an error if it has not submitted the request.
func (d *Driver) requestOfSeats(ctx context.Context, submit func(id uint64) error) error {
	return d.request(ctx, func(id uint64) {
		err := error(errNotGrown)
		if d.seats != nil {
			err = submit(id)
		}
		if err != nil {
			d.execute("", ha.Reply{ID: id, Code: ha.CodeConflict, Text: err.Error()})
		}
	})
}

// AddSeat makes this node the owner of a new guest. The request's record has the ID of its first seat.
func (d *Driver) AddSeat(ctx context.Context, partner string, request ha.AddGuest) error {
	return d.requestOfSeats(ctx, func(id uint64) error {
		err := d.seats.AddPair(d.now(), ha.NodeID(partner))
		if err == nil {
			request.ID = id
			d.step(input{ha.NodeID(partner), request})
		}
		return err
	})
}

// ConfigurePair changes the configuration of the pair with a partner, and creates the pair if necessary.
func (d *Driver) ConfigurePair(ctx context.Context, partner string, change func(*ha.ClusterConfig)) error {
	return d.requestOfSeats(ctx, func(id uint64) error {
		if err := d.seats.AddPair(d.now(), ha.NodeID(partner)); err != nil {
			return err
		}
		before := d.seats.Core(ha.NodeID(partner)).StatusForGuest("").Cluster
		config := before
		if change(&config); config == before {
			d.execute("", ha.Reply{ID: id})
			return nil
		}
		config.Gen, config.By = config.Gen+1, d.self
		d.step(input{ha.NodeID(partner), ha.SetCluster{ID: id, Cluster: config}})
		return nil
	})
}

// Advance takes one step of a change of pair, and returns the guest's seat after it. The guest's
// replication must be stopped, so that no report about the old replica can reach the new seat.
func (d *Driver) Advance(ctx context.Context, goal seat.Goal) (current seat.Seat, err error) {
	err = d.withSeats(ctx, func() error {
		for range len(d.events) { // the last reports of the stopped replication
			d.step(<-d.events)
		}
		if err := d.seats.AddPair(d.now(), goal.Partner); err != nil {
			return err
		}
		d.apply(d.seats.Advance(d.now(), goal))
		var live bool
		if current, live = d.seats.Current(goal.UUID); !live || current.Record.Owner != d.self {
			return model.Errorf(model.Conflict, "this node does not own the guest any more")
		}
		return nil
	})
	return current, err
}

// Cede begins a change of pair during which the guest can fail over; see seat.Node.Cede. It reports whether the seat is
// ceded. The link to the old replica must have ended.
func (d *Driver) Cede(ctx context.Context, goal seat.Goal) (isCeded bool, err error) {
	err = d.withSeats(ctx, func() error {
		for range len(d.events) { // the last reports about the old replica
			d.step(<-d.events)
		}
		d.apply(d.seats.Cede(d.now(), goal))
		current, _ := d.seats.Current(goal.UUID)
		isCeded = current.Record.NextStandby == goal.Partner
		return nil
	})
	return isCeded, err
}

// Observe records that the guest has reached the given seat, and passes this node's own seat of the
// guest to the GuestActionHandler again.
func (d *Driver) Observe(ctx context.Context, id seat.ID) error {
	return d.withSeats(ctx, func() error {
		d.apply(d.seats.Supersede(d.now(), id))
		if current, live := d.seats.Current(id.UUID); live {
			d.handlers.Guests.SetOwner(current.Record)
		} else if current.Record.Owner != d.self { // otherwise this node is removing the guest
			d.handlers.Guests.LeaveSeat(id.UUID)
		}
		return nil
	})
}

// NewestSeat returns the highest seat number of a guest that this node knows of.
func (d *Driver) NewestSeat(ctx context.Context, uuid string) (number uint64, err error) {
	err = d.withSeats(ctx, func() error { number = d.seats.Newest(uuid); return nil })
	return number, err
}

// Retire records that a seat has ended; see seat.Node.Retire.
func (d *Driver) Retire(ctx context.Context, id seat.ID) error {
	return d.withSeats(ctx, func() error { d.apply(d.seats.Retire(d.now(), id)); return nil })
}

// Retired reports for each seat whether this node will never use it again.
func (d *Driver) Retired(ctx context.Context, ids []ha.GuestID) (retired []bool, err error) {
	err = d.withSeats(ctx, func() error {
		for _, id := range ids {
			retired = append(retired, d.seats.HasRetired(seat.Of(id)))
		}
		return nil
	})
	return retired, err
}

// Promote is a manual failover in a grown cluster. request names the guest by UUID.
func (d *Driver) Promote(ctx context.Context, request ha.Promote, survey seat.Survey) error {
	return d.requestOfSeats(ctx, func(id uint64) error {
		if current, live := d.seats.Current(string(request.Guest)); live {
			request.Guest = current.ID.Guest()
		}
		request.ID = id
		d.apply(d.seats.Promote(d.now(), request, survey))
		return nil
	})
}

// DropPair deletes the pair with an expelled node, once no guest depends on it.
func (d *Driver) DropPair(ctx context.Context, partner string) error {
	return d.withSeats(ctx, func() error {
		_, err := d.seats.DropPair(ha.NodeID(partner), func(seats []seat.ID) error {
			return d.db.Update(func(tx *store.Tx) error {
				err := records.PairConfigs.DeleteIfExists(tx, partner)
				for _, id := range seats {
					err = errors.Join(err, records.Leases.DeleteIfExists(tx, string(id.Guest())), raiseFloor(tx, id.Next()))
				}
				return err
			})
		})
		return err
	})
}

// pairActivity tracks whether a pair has guests. A pair without guests sends no heartbeats.
type pairActivity struct {
	activeSince ha.Time // 0 while the pair has no records
	answeredAt  ha.Time // when the pair without records last sent a heartbeat
	isAsked     bool    // the partner has sent a heartbeat since then
}

func (d *Driver) activity(partner ha.NodeID) *pairActivity {
	a := d.pairs[partner]
	if a == nil {
		a = &pairActivity{}
		d.pairs[partner] = a
	}
	if core := d.seats.Core(partner); core == nil || core.GuestCount() == 0 {
		a.activeSince = 0
	} else if a.activeSince == 0 {
		a.activeSince = d.now()
	}
	return a
}

// receive prepares for a message of a pair, and reports whether to deliver it.
func (d *Driver) receive(partner ha.NodeID, m ha.Message) bool {
	if heartbeat, ok := m.(ha.Heartbeat); d.seats == nil || !ok || len(heartbeat.Ceded) > 0 {
		return true
	}
	d.activity(partner).isAsked = true
	return d.seats.AddPair(d.now(), partner) == nil
}

// suppresses reports whether to drop a heartbeat of a pair without records. The partner still gets
// one a second while it sends its own, because only a heartbeat releases its tombstones.
func (d *Driver) suppresses(partner ha.NodeID, send ha.Send) bool {
	if heartbeat, ok := send.Message.(ha.Heartbeat); d.seats == nil || !ok || len(heartbeat.Ceded) > 0 {
		return false
	}
	a := d.activity(partner)
	if a.activeSince != 0 {
		return false
	}
	if send.To != partner || !a.isAsked || d.now()-a.answeredAt < ha.Time(time.Second) {
		return true
	}
	a.isAsked, a.answeredAt = false, d.now()
	return false
}
