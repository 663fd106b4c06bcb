package cli

import (
	"encoding/json"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"vmctl/node/api"
)

func TestWaitOutlastsAnUnreachableAgent(t *testing.T) {
	for _, condition := range []string{"running", "login"} {
		var polls atomic.Int32
		serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			var answer any = api.LoginStatus{Prompt: polls.Load() > 1}
			if strings.HasSuffix(r.URL.Path, "/web") {
				switch polls.Add(1) {
				case 1:
					answer = api.VM{Name: "web", State: "paused", Run: true}
				case 2:
					w.WriteHeader(http.StatusBadGateway)
					answer = map[string]any{"error": api.Errorf(api.Unreachable, "no host answers")}
				default:
					answer = api.VM{Name: "web", State: "running", Run: true}
				}
			}
			_ = json.NewEncoder(w).Encode(answer)
		}), nil)
		if code, _, stderr := run("", "vm", "wait", "web", "--for", condition); code != 0 || polls.Load() != 3 {
			t.Errorf("--for %s: exit code %d after %d polls: %s", condition, code, polls.Load(), stderr)
		}
	}
}
