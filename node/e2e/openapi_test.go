//go:build long

package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"vmctl/node/api/openapitest"
	"vmctl/packaging/lab"
)

// TestOpenAPI checks the responses of both nodes against the document from `vmctl console openapi`,
// for every GET route and for the calls of a guest's life cycle. It also checks that events are
// streamed as they occur.
func TestOpenAPI(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	document := openapitest.Load(t, []byte(b.cli(b.A, "console openapi")))
	answered := map[string]bool{}
	// open sends a request. The returned function next yields each JSON value of the response,
	// validated against the OpenAPI document, and nil at the end.
	open := func(on *lab.Host, call, vm, body string, status int) (next func() any) {
		t.Helper()
		method, target, _ := strings.Cut(call, " ")
		path, _, _ := strings.Cut(target, "?")
		target = strings.NewReplacer("{vm}", vm, "{snapshot}", "first", "{disk}", "disk0", "{name}", "web", "{place}", "nas").Replace(target)
		request, err := http.NewRequestWithContext(ctx, method, "http://vmctl"+target, strings.NewReader(body))
		b.must(err)
		transport := http.Transport{DisableKeepAlives: true, DialContext: func(context.Context, string, string) (net.Conn, error) { return net.Dial("unix", on.APISocket()) }}
		response, err := transport.RoundTrip(request)
		b.must(err)
		t.Cleanup(func() { response.Body.Close() })
		responses := document.Paths.Value(path).GetOperation(method).Responses
		described := responses.Status(status)
		if described == nil {
			described = responses.Default()
		}
		media := described.Value.Content.Get(response.Header.Get("Content-Type"))
		if response.StatusCode != status || media == nil {
			content, _ := io.ReadAll(response.Body)
			t.Fatalf("%s: %s, %s: %s", call, response.Status, response.Header.Get("Content-Type"), content)
		}
		answered[method+" "+path] = true
		values := json.NewDecoder(response.Body)
		return func() (value any) {
			t.Helper()
			if media.Schema.Value.Type.Is("string") { // raw bytes, not JSON
				return nil
			}
			err := values.Decode(&value)
			if err == nil {
				err = media.Schema.Value.VisitJSON(value)
			}
			if err != nil && !errors.Is(err, io.EOF) {
				t.Fatalf("%s: %.2000s", call, err)
			}
			if object, _ := value.(map[string]any); status == http.StatusOK && object["error"] != nil {
				t.Fatalf("%s: %v", call, value)
			}
			return value
		}
	}
	callAndDrain := func(on *lab.Host, call, vm, body string, status int) {
		t.Helper()
		for next := open(on, call, vm, body, status); next() != nil; {
		}
	}
	do := func(vm string, calls ...string) {
		t.Helper()
		for _, line := range calls {
			call, body, _ := strings.Cut(line, " = ")
			callAndDrain(b.A, call, vm, body, http.StatusOK)
		}
	}
	events := open(b.A, "GET /v1/events?follow=true&vm=small", "", "", http.StatusOK)
	do("small", `POST /v1/vms = {"name": "small", "memory": "16M", "disks": [{"size": "1M"}]}`, `PATCH /v1/vms/{vm} = {"recovery": {"pinned": true}}`,
		`POST /v1/vms/{vm}/disks = {"name": "more", "size": "1M"}`, `POST /v1/vms/{vm}/disks/{disk}/resize = {"size": "+1M"}`, `POST /v1/vms/{vm}/nics = {"bridge": "br0"}`,
		"POST /v1/vms/{vm}/start", "POST /v1/vms/{vm}/pause", "POST /v1/vms/{vm}/unpause", "POST /v1/vms/{vm}/reset", `POST /v1/vms/{vm}/snapshots = {"name": "first"}`,
		`POST /v1/backup/places = {"name": "nas", "url": "dir:`+t.TempDir()+`"}`, "POST /v1/vms/{vm}/backup = {}",
		`POST /v1/services = {"name": "web", "address": "10.77.0.80/24", "bridge": "br0", "ports": [80], "to": ["10.77.0.50"]}`,
		`POST /v1/accounts = {"name": "web", "role": "look"}`, `PUT /v1/balance/auto = {"on": false}`, "POST /v1/node/notify-test")
	for events().(map[string]any)["kind"] != "guest-created" {
	}
	do(lab.GuestName, "POST /v1/vms/{vm}/verify", `POST /v1/vms/{vm}/migrate = {"dry_run": true}`, "GET /v1/vms/{vm}", "GET /v1/ha/{vm}")
	for path, item := range document.Paths.Map() {
		if path == "/v1/what-if" {
			path += "?lost=" + b.B.Name
		}
		for _, on := range []*lab.Host{b.A, b.B} {
			if item.Get != nil {
				callAndDrain(on, "GET "+path, "small", "", http.StatusOK)
			}
		}
	}
	callAndDrain(b.A, "GET /v1/vms/{vm}", "nobody", "", http.StatusNotFound)
	callAndDrain(b.A, "POST /v1/vms", "", `{"name": "x", "cpus": "many"}`, http.StatusBadRequest)
	do("small", "POST /v1/vms/{vm}/kill", "POST /v1/vms/{vm}/snapshots/{snapshot}/restore = {}", "DELETE /v1/vms/{vm}/snapshots/{snapshot}",
		"DELETE /v1/services/{name}", "DELETE /v1/accounts/{name}", "DELETE /v1/vms/{vm}?force=true")
	t.Logf("%d calls were answered as described", len(answered))
}
