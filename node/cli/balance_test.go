package cli

import (
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
)

// TestBalance checks the requests that the balance commands send and how they print the responses.
func TestBalance(t *testing.T) {
	requests, responses := make(chan string, 1), make(chan string, 1)
	serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		requests <- strings.TrimSpace(fmt.Sprintf("%s %s %s", r.Method, r.URL.Path, body))
		fmt.Fprint(w, <-responses)
	}), nil)
	for _, c := range []struct{ line, asks, answer, says string }{
		{"balance", "GET /v1/balance",
			`{"vm":"web","to":"b","bytes":1048576,"reason":"why","seconds":600,"stay":{"db":"it is pinned"},` +
				`"hosts":[{"name":"a","cpu":0.9,"cpu_after":0.6,"needed_bytes":2048,"memory_bytes":1024}]}`,
			"Move web to b: why.|`vmctl migrate web`|1.0 MiB|90 % -> 60 %|DOES NOT FIT|db stays: it is pinned.|are off"},
		{"balance --auto on", `PUT /v1/balance/auto {"on":true}`, `{"auto":true,"reason":"why"}`, "Nothing to move: why.|are on"},
		{"balance --auto=off", `PUT /v1/balance/auto {"on":false}`, `{}`, "are off"},
		{"balance service set shop 10.0.0.80/24 --bridge br0 --port 80 --port 443 --to 10.0.0.81 --to 10.0.0.82 --check /up",
			`POST /v1/services {"name":"shop","address":"10.0.0.80/24","bridge":"br0","ports":[80,443],"to":["10.0.0.81","10.0.0.82"],"check":"/up"}`,
			`{"name":"shop"}`, "shop is set"},
		{"balance service ls", "GET /v1/services",
			`[{"name":"shop","node":"b","healthy":["10.0.0.81:80"],"problem":"one is down"}]`, "10.0.0.81:80|one is down"},
		{"balance service rm shop", "DELETE /v1/services/shop", `{}`, "shop removed"},
	} {
		responses <- c.answer
		code, out, stderr := run("", splitArgs(c.line)...)
		if code != 0 {
			t.Fatalf("%s: exit code %d: %s", c.line, code, stderr)
		}
		if got := <-requests; got != c.asks {
			t.Errorf("%s asks %s", c.line, got)
		}
		for text := range strings.SplitSeq(c.says, "|") {
			if !strings.Contains(out, text) {
				t.Errorf("%s: no %q in\n%s", c.line, text, out)
			}
		}
	}
	t.Setenv("VMCTL_SOCKET", filepath.Join(t.TempDir(), "none"))
	for line, want := range map[string]string{
		"balance --auto": "needs a value", "balance --auto maybe": "use on or off", "balance web": "unknown command",
		"balance service set shop":     "ADDRESS/LENGTH is missing",
		"balance --auto on service ls": "--auto",
	} {
		if code, _, stderr := run("", splitArgs(line)...); code != 2 || !strings.Contains(stderr, want) {
			t.Errorf("%s: exit code %d: %s", line, code, stderr)
		}
	}
}
