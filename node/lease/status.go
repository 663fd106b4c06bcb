package lease

import (
	"context"
	"slices"

	"vmctl/ha"
	"vmctl/ha/seat"
)

// PairStatus is the status of one lease core. It lists the guests' current seats, by UUID.
type PairStatus struct {
	ha.LeaseCoreStatus
	Partner string
	// EndedSeats counts the records of former seats and removed guests that are not listed.
	EndedSeats int
}

func (d *Driver) pairStatus(partner ha.NodeID, status ha.LeaseCoreStatus) PairStatus {
	records := len(status.Guests)
	status.Guests = slices.DeleteFunc(status.Guests, func(g ha.GuestStatus) bool { return !d.isCurrent(seat.Of(g.Guest)) })
	for i := range status.Guests {
		status.Guests[i].Guest = uuidOf(status.Guests[i].Guest)
	}
	status.Alarms = slices.DeleteFunc(status.Alarms, func(a ha.AlarmStatus) bool { return a.Guest != "" && !d.isCurrent(seat.Of(a.Guest)) })
	for i := range status.Alarms {
		status.Alarms[i].Guest = uuidOf(status.Alarms[i].Guest)
	}
	return PairStatus{status, string(partner), records - len(status.Guests)}
}

// GuestStatus returns the status of the core that has a guest's current seat, with only that guest.
// It lists no guest if this node has no seat.
func (d *Driver) GuestStatus(ctx context.Context, uuid string) (status ha.LeaseCoreStatus, err error) {
	err = d.WithLeaseStateMachine(ctx, func(core *ha.LeaseCore) {
		current, live := d.engine.Current(uuid)
		if live {
			core = d.engine.Core(current.Partner)
		}
		status = d.pairStatus(current.Partner, core.StatusForGuest(current.ID.Guest())).LeaseCoreStatus
	})
	return status, err
}

// Pairs returns the status of all cores. A node that is not in a grown cluster has exactly one.
func (d *Driver) Pairs(ctx context.Context) (pairs []PairStatus, err error) {
	err = d.WithLeaseStateMachine(ctx, func(*ha.LeaseCore) {
		for _, partner := range d.engine.Partners() {
			pairs = append(pairs, d.pairStatus(partner, d.engine.Core(partner).Status()))
		}
	})
	return pairs, err
}

// ReliesOn returns the IDs of all records for which this node may still need a voter, including those of ended seats.
func (d *Driver) ReliesOn(ctx context.Context, voter ha.NodeID) (ids []ha.GuestID, err error) {
	err = d.WithLeaseStateMachine(ctx, func(*ha.LeaseCore) {
		for _, partner := range d.engine.Partners() {
			status := d.engine.Core(partner).Status()
			for _, g := range status.Guests {
				if status.Cluster.Witness == voter || g.Arbiter == voter || g.Bound == voter {
					ids = append(ids, g.Guest)
				}
			}
		}
	})
	return ids, err
}
