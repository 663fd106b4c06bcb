package apply_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/apply"
)

type object = map[string]any

// siteReplies are the answers of node a of a cluster of three.
var siteReplies = map[string]string{
	"/v1/status": `{"node": {"name": "a"}, "cluster": {"members": [{"name": "c"}, {"name": "a"}, {"name": "b"}]}, "vms": [
		{"name": "till", "uuid": "till-id", "owner": "a", "state": "running", "run": true, "disks": [{"pool": "fast"}]},
		{"name": "old", "uuid": "old-id", "owner": "b", "state": "stopped", "disks": [{"name": "disk0", "pool": "slow", "format": "qcow2"}]},
		{"name": "busy", "uuid": "busy-id", "owner": "b", "state": "running", "run": true},
		{"name": "cold", "uuid": "cold-id", "owner": "c", "state": "frozen", "run": true},
		{"name": "twin", "uuid": "twin1-id", "owner": "a", "state": "stopped"}, {"name": "twin", "uuid": "twin2-id", "owner": "b", "state": "stopped"}]}`,
	"/v1/pools": `[{"name": "fast", "node": "a", "location": "dir:/fast"}, {"name": "fast", "node": "b", "location": "dir:/fast"},
		{"name": "fast", "node": "c", "location": "dir:/fast"}, {"name": "slow", "node": "b", "location": "dir:/slow"}]`,
	"/v1/dr":      `{"sites": [{"name": "hq"}], "guests": [{"vm": "till", "uuid": "removed-id", "site": "hq", "rpo_seconds": 300, "if_unreachable": "wait"}]}`,
	"/v1/devices": `[{"name": "scanner", "type": "usb", "vm": "old", "mappings": [{"node": "b", "location": "usb:1111:2222"}]}]`,
	"/v1/backup/places": `[{"name": "nas", "url": "dir:/nas", "plans": [
		{"vm": "till", "schedule": "daily", "keep": {"daily": 7, "weekly": 4}}, {"vm": "old", "schedule": "daily"}]}]`,
}

// siteSpecs are the specs of the site's guests, by UUID.
var siteSpecs = map[string]string{
	"till-id": `{"name": "till", "cpus": 1, "memory": "1G", "hotplug": true, "disks": [{"name": "disk0", "size": "10G", "pool": "fast"}], "nics": [
		{"type": "bridge", "bridge": "br0", "mac": "52:54:00:00:00:01", "vlan": 7},
		{"type": "user", "mac": "52:54:00:00:00:02", "forward": ["tcp:127.0.0.1:8080:80"]}]}`,
	"old-id":  `{"name": "old", "cpus": 1, "disks": [{"name": "disk0", "path": "/srv/old.raw"}], "recovery": {"after": ["till"]}}`,
	"busy-id": `{"name": "busy"}`, "cold-id": `{"name": "cold"}`, "twin1-id": `{"name": "twin"}`, "twin2-id": `{"name": "twin"}`,
}

// site is a fake of the API. Its state never changes; it records the requests that would change it.
type site struct {
	t        *testing.T
	placeOn  string // the node that it chooses for a new guest
	lost     string // a node that does not answer
	failing  string // the beginning of a request that fails
	requests []string
}

func (s *site) RoundTrip(r *http.Request) (*http.Response, error) {
	body := object{}
	if r.Body != nil {
		if err := json.NewDecoder(r.Body).Decode(&body); err != nil && err != io.EOF {
			return nil, err
		}
	}
	w, reply := httptest.NewRecorder(), s.answer(r, body)
	if failure, failed := reply.(*api.Error); failed {
		w.WriteHeader(http.StatusConflict)
		reply = object{"error": failure}
	}
	err := json.NewEncoder(w).Encode(reply)
	return w.Result(), err
}

func (s *site) answer(r *http.Request, body object) any {
	path, node := r.URL.Path, cmp.Or(r.Header.Get("Vmctl-Node"), "a")
	guest, _, _ := strings.Cut(strings.TrimPrefix(path, "/v1/vms/"), "/")
	switch isRead := r.Method == http.MethodGet; {
	case node == s.lost:
		return &api.Error{Code: api.Unreachable, Message: "node " + node + " does not answer"}
	case isRead && siteReplies[path] != "":
		return json.RawMessage(siteReplies[path])
	case isRead && siteSpecs[guest] != "":
		return object{"spec": s.spec(guest)}
	case isRead:
		return object{"node": node}
	case path == "/v1/placement":
		return object{"node": cmp.Or(s.placeOn, "c"), "reason": "it is idle"}
	case strings.HasSuffix(path, "/preview"):
		return s.preview(guest, body)
	case body["dry_run"] == true:
		return body
	}
	request := fmt.Sprintf("%s: %s %s", node, r.Method, r.URL.RequestURI())
	if len(body) > 0 {
		text, _ := json.Marshal(body)
		request += " " + strings.ReplaceAll(string(text), `"`, "")
	}
	switch s.requests = append(s.requests, request); {
	case s.failing != "" && strings.HasPrefix(request, s.failing):
		return &api.Error{Code: api.Unsafe, Message: "it does not fit"}
	case path == "/v1/images":
		return object{"image": object{"name": "os.img", "path": "/images/on-" + node}}
	}
	return object{}
}

func (s *site) spec(uuid string) object {
	spec := object{"uuid": uuid}
	if err := json.Unmarshal([]byte(siteSpecs[uuid]), &spec); err != nil {
		s.t.Errorf("the spec of %s: %v", uuid, err)
	}
	return spec
}

// preview replaces whole keys. Only a change of the running guest's CPUs needs a restart.
func (s *site) preview(guest string, patch object) any {
	switch cpus, _ := patch["cpus"].(float64); {
	case guest == "busy-id":
		return &api.Error{Code: api.Conflict, Message: "busy is being migrated"}
	case cpus > 64:
		return &api.Error{Code: api.Usage, Message: "too many CPUs"}
	case siteSpecs[guest] == "":
		patch["uuid"] = guest + "-id"
		return object{"spec": patch}
	}
	current, next := s.spec(guest), s.spec(guest)
	maps.Copy(next, patch)
	preview := object{"current": current, "spec": next}
	if guest == "till-id" && next["cpus"] != current["cpus"] {
		preview["needs_restart"] = "its CPUs change"
	}
	return preview
}

// plan returns the plan for documents in YAML's flow style, without their outer braces.
func (s *site) plan(options apply.Options, documents ...string) (*apply.Plan, error) {
	s.t.Helper()
	text := "{" + strings.Join(documents, "}\n---\n{") + "}\n"
	desired, err := apply.Load([]string{"site.yaml"}, func(string) ([]byte, error) { return []byte(text), nil })
	if err != nil {
		s.t.Fatal(err)
	}
	plan, err := apply.NewPlan(s.t.Context(), api.NewRemoteClient("a", s), desired, options)
	if len(s.requests) > 0 {
		s.t.Fatalf("planning has changed the site: %q", s.requests)
	}
	return plan, err
}

// describe returns a change as one line.
func describe(c apply.Change) string {
	line := fmt.Sprintf("%s %s %s", c.Action, c.Kind, c.Name)
	if c.Node != "" {
		line += " on " + c.Node
	}
	for _, d := range c.Differences {
		line += fmt.Sprintf(" %s=%s>%s", d.Field, d.From, d.To)
	}
	if c.Reason != "" {
		line += " (" + c.Reason + ")"
	}
	return line
}

func expectLines(t *testing.T, what string, got, want []string) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Errorf("the %s are\n  %s\nwant\n  %s", what, strings.Join(got, "\n  "), strings.Join(want, "\n  "))
	}
}
