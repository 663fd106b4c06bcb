package leasetest

import (
	"log/slog"
	"testing"

	"vmctl/ha"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/store"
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
	d := lease.NewDriver(db, slog.New(slog.DiscardHandler))
	if _, err := d.Load(selfName, 1, false); err != nil {
		t.Fatal(err)
	}
	d.Guests, d.OnNotice, d.Send, d.OnClusterChange = noGuests{}, func(ha.Action) {}, func(_, _ ha.NodeID, _ ha.Message) {}, func(ha.ClusterConfig) {}
	t.Cleanup(task.Start(t.Context(), d.Run))
	return d
}

type noGuests struct{}

func (noGuests) SetOwner(ha.GuestRecord)                                   {}
func (noGuests) LeaveSeat(string)                                          {}
func (noGuests) RenewLease(ha.RenewLease)                                  {}
func (noGuests) TakeOver(ha.TakeOver)                                      {}
func (noGuests) Yield(ha.GiveUpOwnership)                                  {}
func (noGuests) ConfirmReplicaAttachment(ha.GuestID, uint64, uint64, bool) {}
func (noGuests) CountAckedLeaseChange(ha.RecordChangeReplicated)           {}
