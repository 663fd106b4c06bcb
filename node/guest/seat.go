package guest

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/wait"
)

const (
	// changeTimeout limits the wait for the old partner or third vote to give up a guest.
	changeTimeout      = 10 * time.Second
	changePollInterval = 20 * time.Millisecond
)

// SeatChanger gives a guest of a grown cluster another partner.
type SeatChanger struct {
	guest   *state.Guest
	lease   seatLease
	core    seatCore
	primary partnerChanger

	copyBytes atomic.Int64
}

// seatLease is what a SeatChanger needs of *LeaseRecord.
type seatLease interface {
	outdateReplica(ctx context.Context) error
	MarkLeaseRecordStale()
}

// seatCore is what a SeatChanger needs of *lease.Driver.
type seatCore interface {
	Cede(ctx context.Context, goal seat.Goal) (isCeded bool, _ error)
	Advance(ctx context.Context, goal seat.Goal) (seat.Seat, error)
}

// partnerChanger is what a SeatChanger needs of *replication.Primary.
type partnerChanger interface {
	ChangePartner(ctx context.Context, m *state.Machine, node string, change func(ctx context.Context, isInSync bool, outdate func()) error) error
}

// CopyBytes returns how much disk space the guest's last change of pair needed on the new partner.
func (sc *SeatChanger) CopyBytes() int64 { return sc.copyBytes.Load() }

// SetCopyBytes precedes a change of pair.
func (sc *SeatChanger) SetCopyBytes(bytes int64) { sc.copyBytes.Store(bytes) }

// ChangePair commits the move of a replica: it gives a guest that this node owns another partner, in the seat that the registry has
// reserved. A guest whose replica is in sync and whose new partner has a seed can fail over throughout. Any other
// is unprotected until its new replica is in sync. The caller must hold the step lock. reason is stored for `ha why`.
func (sc *SeatChanger) ChangePair(ctx context.Context, move *Operation, reserved uint64, reason string) error {
	g := sc.guest
	partner := move.record().Destination
	m, err := g.WaitForStart(ctx)
	if err != nil {
		return err
	}
	level := ha.ProtectionLevel(g.Spec().Protection.Level)
	goal := seat.Goal{UUID: g.ID, Partner: ha.NodeID(partner), Level: level, Reserved: reserved}
	if m == nil && g.ShouldRun() { // a start would begin to replicate to the old partner
		return errors.New("it is about to start")
	}
	return sc.primary.ChangePartner(ctx, m, partner, func(ctx context.Context, isInSync bool, outdate func()) error {
		isCeded := false
		if isInSync {
			var err error
			if isCeded, err = sc.core.Cede(ctx, goal); err != nil {
				return err
			}
		}
		if !isCeded {
			outdate()
		}
		return sc.advanceTo(ctx, move, goal, isCeded, reason)
	})
}

func (sc *SeatChanger) advanceTo(ctx context.Context, move *Operation, goal seat.Goal, isCeded bool, reason string) (err error) {
	move.setFinishing(true)
	defer move.setFinishing(false)
	limited, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	if !isCeded { // every later write must be allowed without the old replica, and the new seat begins outdated
		err = sc.lease.outdateReplica(limited)
	}
	for ; err == nil; wait.Sleep(limited, changePollInterval) {
		var current seat.Seat
		if current, err = sc.core.Advance(limited, goal); err == nil && current.Partner == goal.Partner && current.Record.Level == goal.Level {
			return sc.RecordSeat(reason)
		}
		err = errors.Join(err, limited.Err())
	}
	// Abandon the change. Without a reservation, Advance only restores the protection level.
	goal.Reserved = 0
	if _, failure := sc.core.Advance(context.WithoutCancel(ctx), goal); failure != nil {
		sc.lease.MarkLeaseRecordStale()
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("neither node %s nor the witness confirms that the old replica is out of use", sc.guest.State().Partner())
	}
	return err
}

// RecordSeat stores the owner's current seat in the guest's local state and record. reason, unless
// empty, says why the partner was chosen.
func (sc *SeatChanger) RecordSeat(reason string) error {
	g := sc.guest
	now := g.State()
	if now.LocalState().Seat != now.Seat() {
		if err := g.UpdateLocalState(func(p *records.LocalState) { p.Seat = now.Seat() }); err != nil {
			return err
		}
	}
	return g.UpdateRecord(func(r *records.Guest) {
		if r.Placement != nil && reason != "" {
			placement := *r.Placement
			placement.Reason, r.Placement = reason, &placement
		}
	})
}

// ObserveSeat tells the lease core which seat the guest's record names, if the cluster uses seats. That ends
// any earlier seat on this node.
func (a *Manager) ObserveSeat(g *Guest) {
	if !a.host.Peers.UsesSeats() {
		return
	}
	id := seat.ID{UUID: g.ID}
	if p := g.State().Record().Placement; p != nil {
		id.Number = p.Seat
	}
	if err := a.host.Core.Observe(context.Background(), id); err != nil {
		g.Log.Info("cannot pass the guest's seat to the lease core", "error", err)
	}
}

// SeatPartner returns the partner in a guest's seat, or "" if the guest is unknown or has no seat.
func (a *Manager) SeatPartner(uuid string) string {
	if g := a.Get(uuid); g != nil {
		return g.State().Partner()
	}
	return ""
}
