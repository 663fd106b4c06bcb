package clustertest

import (
	"cmp"
	"testing"

	"vmctl/node/cluster"
	"vmctl/node/transport"
	"vmctl/store"
)

// Pair returns the membership of node a, whose peer is b. Node b has no address.
func Pair(t *testing.T, db *store.DB) *cluster.Members {
	t.Helper()
	members := cluster.NewMembers(db, transport.TCP{}, cluster.NewPresence("a"), transport.Path{Addr: "a:7440"})
	err := members.CreateCluster("pair")
	record, _ := members.MembershipAndTLSIdentity()
	record.Members = []cluster.Member{{Name: "a"}, {Name: "b"}}
	err = cmp.Or(err, db.Update(func(tx *store.Tx) error {
		_, err := cluster.MembershipTable.Put(tx, store.SingletonKey, record)
		return err
	}), members.Load())
	if err != nil {
		t.Fatal(err)
	}
	return members
}
