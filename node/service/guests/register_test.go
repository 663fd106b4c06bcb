package guests

import (
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/events/eventstest"
	"vmctl/node/guest"
	"vmctl/node/service/servicetest"
	"vmctl/node/service/topology"
	"vmctl/node/state/statetest"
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
	base, core := servicetest.PairBase(t, eventstest.NewFixture(t, db))
	clientOf := func(node string) *api.Client {
		return api.NewRemoteClient(node, cannedResponse(`{"owner": "b", "epoch": 6}`))
	}
	r := NewRegistrar(base, db, nil, nil, topology.New(base, db, core, clientOf, nil, nil, nil, nil, nil, nil), nil)
	f := orphanDir{UnregisteredGuest: api.UnregisteredGuest{UUID: statetest.ID, Name: "web"}, known: &guest.Guest{Guest: statetest.NewGuest(t, "").Guest}}
	if _, err := r.lastEpoch(t.Context(), f, false); err == nil || !strings.Contains(err.Error(), "belongs to node b") {
		t.Errorf("%v", err)
	}
}
