package cli

import (
	"net/http"
	"strings"
	"testing"

	"vmctl/node/api"
)

func TestPartialResultsNameTheUnreachableNode(t *testing.T) {
	cluster := api.Cluster{Self: "a", Members: []api.Member{{Name: "a"}, {Name: "b", Reachable: true}, {Name: "c"}}}
	mux := http.NewServeMux()
	mux.Handle("/v1/cluster", &fakeAgent{answer: cluster, status: http.StatusOK})
	mux.Handle("/", &fakeAgent{status: http.StatusOK})
	serveAgent(t, mux, nil)

	for _, line := range []string{"image ls", "image rm tools.iso --nodes all", "job ls --finished"} {
		code, _, stderr := run("", strings.Fields(line)...)
		if code != 0 || strings.Count(stderr, "\n") != 1 || !strings.Contains(stderr, "node c does not answer") {
			t.Errorf("%s: exit code %d, %q", line, code, stderr)
		}
	}
}
