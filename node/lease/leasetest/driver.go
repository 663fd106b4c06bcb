package leasetest

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/store"
	"vmctl/vm/boottime"
)

// StartDriver runs the lease state machine of the named node until the test ends. Its decisions about
// guests and its outgoing messages are discarded.
func StartDriver(t *testing.T, db *store.DB, selfName string, cluster ha.ClusterConfig) *lease.Driver {
	t.Helper()
	err := db.Update(func(tx *store.Tx) error {
		_, err := records.ClusterConfig.Put(tx, store.SingletonKey, cluster)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	d := NewDriver(db)
	if _, err := d.Load(selfName, 1, false); err != nil {
		t.Fatal(err)
	}
	handlers := lease.Handlers{
		Guests: noGuests{}, Send: func(_, _ ha.NodeID, _ ha.Message) {}, OnClusterChange: func(ha.ClusterConfig) {}, OnNotice: func(ha.Action) {},
	}
	t.Cleanup(task.Start(t.Context(), func(ctx context.Context) { d.Run(ctx, handlers) }))
	return d
}

// NewDriver returns the Driver of a node in a pair that has no links. The peer counts as seen when the
// lease core receives its message, and its silence grows with the core's clock, which a test can advance.
func NewDriver(db *store.DB) (d *lease.Driver) {
	return lease.NewDriver(db, boottime.Boot{}, slog.New(slog.DiscardHandler), func(string) (lastSeen time.Time) {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = d.WithLeaseStateMachine(ctx, func(core *ha.LeaseCore) { // a Driver that does not run has seen nobody
			if status := core.StatusForGuest(""); status.PeerLastSeen != 0 {
				lastSeen = time.Now().Add(-time.Duration(status.Now - status.PeerLastSeen))
			}
		})
		return lastSeen
	})
}

type noGuests struct{}

func (noGuests) SetOwner(ha.GuestRecord)                                   {}
func (noGuests) LeaveSeat(string)                                          {}
func (noGuests) RenewLease(ha.RenewLease)                                  {}
func (noGuests) TakeOver(ha.TakeOver)                                      {}
func (noGuests) Yield(ha.GiveUpOwnership)                                  {}
func (noGuests) ConfirmReplicaAttachment(ha.GuestID, uint64, uint64, bool) {}
func (noGuests) CountAckedLeaseChange(ha.RecordChangeReplicated)           {}
func (noGuests) ConfirmOutputMayOpen(ha.OutputMayOpen)                     {}
