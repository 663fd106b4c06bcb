package remote

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"

	"vmctl/node/api"
)

func TestClientChoosesAgainAfterAFailure(t *testing.T) {
	var site Site
	var servers []*httptest.Server
	for _, node := range []string{"a", "b"} {
		server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_ = json.NewEncoder(w).Encode(map[string]string{"node": node})
		}))
		defer server.Close()
		servers, site.Hosts = append(servers, server), append(site.Hosts, Host{URL: server.URL, Pin: api.KeyPin(server.Certificate())})
	}
	client := site.Client()
	defer client.Close()
	first, err := client.HA(t.Context())
	bound, boundErr := client.OnNode(t.Context(), first.Node)
	if err != nil || boundErr != nil {
		t.Fatal(err, boundErr)
	}
	servers[first.Node[0]-'a'].Close()
	for range 2 {
		if status, err := bound.HA(t.Context()); err == nil {
			t.Errorf("a call for node %s went to %s", first.Node, status.Node)
		}
	}
	if status, err := client.HA(t.Context()); err != nil || status.Node == first.Node {
		t.Errorf("got %q, %v; want the other host", status.Node, err)
	}
}
