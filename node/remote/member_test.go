package remote

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"vmctl/node/api"
)

// newHost serves a node that gives an answer about its cluster.
func newHost(t *testing.T, node string, status int, cluster string) Host {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/v1/cluster" {
			_ = json.NewEncoder(w).Encode(map[string]string{"node": node})
			return
		}
		w.WriteHeader(status)
		_, _ = io.WriteString(w, cluster)
	}))
	t.Cleanup(server.Close)
	return Host{Node: node, URL: server.URL, Pin: api.KeyPin(server.Certificate())}
}

func TestHostThatHasLeftIsPassedOver(t *testing.T) {
	member := newHost(t, "b", http.StatusOK, `{"id": "shop", "self": "b", "members": [{"name": "b"}]}`)
	standalone := newHost(t, "a", http.StatusConflict, `{"error": {"code": "conflict", "message": "this node is not in a cluster"}}`)
	for name, c := range map[string]struct {
		cluster string
		first   Host
	}{
		"it is standalone":               {"shop", standalone},
		"the file is from 0.3.0":         {"", standalone},
		"it has yet to leave":            {"shop", newHost(t, "a", http.StatusOK, `{"id":"shop","self":"a","members":[{"name":"a","state":"removed"}]}`)},
		"it is in another cluster":       {"shop", newHost(t, "a", http.StatusOK, `{"id": "depot", "self": "a", "members": [{"name": "a"}]}`)},
		"it has another cluster's users": {"shop", newHost(t, "a", http.StatusUnauthorized, `{}`)},
	} {
		client := Site{Cluster: c.cluster, Hosts: []Host{c.first, member}}.Client()
		if status, err := client.HA(t.Context()); err != nil || status.Node != "b" {
			t.Errorf("%s: node %q answers (%v)", name, status.Node, err)
		}
		client.Close()
	}
	client := Site{Cluster: "shop", Hosts: []Host{standalone}}.Client()
	defer client.Close()
	if _, err := client.HA(t.Context()); err == nil || !strings.Contains(err.Error(), "it has left the cluster") {
		t.Errorf("with no other host: %v", err)
	}
}
