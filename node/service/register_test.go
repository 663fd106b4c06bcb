package service

import (
	"io"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events/eventstest"
	"vmctl/node/guest"
	"vmctl/node/lease/leasetest"
	"vmctl/node/state/statetest"
	"vmctl/node/transport"
	"vmctl/store"
)

type cannedResponse string

func (a cannedResponse) RoundTrip(r *http.Request) (*http.Response, error) {
	return &http.Response{StatusCode: http.StatusOK, Header: http.Header{}, Body: io.NopCloser(strings.NewReader(string(a))), Request: r}, nil
}

// TestRegisterAsksPeerForOwner checks that the peer is queried even if the lease core has not seen
// it yet, as just after a join. The guest may be running on the peer.
func TestRegisterAsksPeerForOwner(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	members := cluster.NewMembers(db, "a", transport.Path{Addr: "a:1"})
	if err := members.CreateCluster("two"); err != nil {
		t.Fatal(err)
	}
	record, _ := members.MembershipAndTLSIdentity()
	record.Members = append(slices.Clone(record.Members), cluster.Member{Name: "b"})
	err := db.Update(func(tx *store.Tx) error {
		_, err := cluster.MembershipTable.Put(tx, store.SingletonKey, record)
		return err
	})
	if err != nil || members.Load() != nil {
		t.Fatal(err)
	}
	r := OrphanedGuestRegistrar{Commands: &GuestCommands{
		Node: "a", Members: members, Core: leasetest.NewDriver(db),
		PeerClient: func(node string) *api.Client {
			return api.NewRemoteClient(node, cannedResponse(`{"owner": "b", "epoch": 6}`))
		},
	}}
	f := orphanDir{UnregisteredGuest: api.UnregisteredGuest{UUID: statetest.ID, Name: "web"}, known: &guest.Guest{Guest: statetest.NewGuest(t, "").Guest}}
	if _, err := r.lastEpoch(t.Context(), f, false); err == nil || !strings.Contains(err.Error(), "belongs to node b") {
		t.Errorf("%v", err)
	}
}
