package cli

import (
	"encoding/json"
	"net/http"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/vm"
)

// TestApartFromUnknownGuest checks that a mistyped --anti-affinity name gives a warning, because the
// rule would have no effect.
func TestApartFromUnknownGuest(t *testing.T) {
	web := exampleVM
	web.Spec = vm.Spec{Name: "web", Recovery: vm.Recovery{ApartFrom: []string{"db", "dsn"}}}
	serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var answer any = web
		if r.Method == http.MethodGet {
			answer = []api.VM{web, {Name: "db"}, {Name: "dns"}}
		}
		_ = json.NewEncoder(w).Encode(answer)
	}), nil)
	for _, verb := range []string{"create", "set"} {
		code, _, stderr := run("", "vm", verb, "web", "--anti-affinity", "db,dsn")
		if code != 0 || strings.Count(stderr, "warning") != 1 || !strings.Contains(stderr, "apart from dsn, but no guest") {
			t.Errorf("%s: exit code %d, %s", verb, code, stderr)
		}
	}
}
