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

// New runs the lease core of node self until the test ends. The core's guest actions and outgoing
// messages are discarded.
func New(t *testing.T, db *store.DB, self string, cluster ha.Cluster) *lease.Decider {
	t.Helper()
	err := db.Update(func(tx *store.Tx) error {
		_, err := records.Shared.Put(tx, store.Only, cluster)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	d := lease.NewDecider(db, slog.New(slog.DiscardHandler))
	if _, err := d.Load(self, 1); err != nil {
		t.Fatal(err)
	}
	d.Guests, d.Notice, d.Send, d.Shared = none{}, func(ha.Action) {}, func(ha.NodeID, ha.Message) {}, func(ha.Cluster) {}
	t.Cleanup(task.Start(t.Context(), d.Run))
	return d
}

type none struct{}

func (none) Owned(ha.Record)                       {}
func (none) Renew(ha.Renew)                        {}
func (none) TakeOver(ha.TakeOver)                  {}
func (none) Yield(ha.Yield)                        {}
func (none) ReplicaState(ha.GuestID, uint64, bool) {}
func (none) Settled(ha.Settled)                    {}
