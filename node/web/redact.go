package web

import (
	"bytes"
	"cmp"
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"vmctl/node/api"
	"vmctl/vm/redact"
)

// redactor removes from the agent's responses what a role other than admin may not read.
type redactor struct {
	role      api.AccountRole
	locations []string // of the backup targets, which errors and alarms can quote
}

// adminEvents are the kinds of events that name objects which only an admin can list.
var adminEvents = []string{"account-changed", "login", "login-failed", "login-locked", "login-revoked", "events-omitted", "backup-place-added", "backup-place-removed"}

// proseKeys are the keys of the values that may quote an error.
var proseKeys = []string{"message", "hint", "text", "reason", "summary", "warnings", "error", "problem", "failed", "failure", "broken", "away"}

const hiddenDetails = "only an admin can read the details"

// mayNeedRedaction keeps most long lists from being decoded, which takes ten times their size in memory.
func (r redactor) mayNeedRedaction(raw []byte) bool {
	contains := func(text string) bool {
		quoted, _ := json.Marshal(text)
		return bytes.Contains(raw, quoted[1:len(quoted)-1])
	}
	return bytes.Contains(raw, []byte(`"spec"`)) || bytes.Contains(raw, []byte(`"severity"`)) || slices.ContainsFunc(r.locations, contains)
}

func (r redactor) filter(key string, value any) any {
	switch v := value.(type) {
	case string:
		if slices.Contains(proseKeys, key) {
			return redact.KnownSecrets(v, r.locations)
		}
	case []any:
		for i, child := range v {
			v[i] = r.filter(key, child)
		}
	case map[string]any:
		if key == "spec" {
			delete(v, "cloud_init")
			delete(v, "append")
		}
		if _, isEvent := v["sequence"].(json.Number); isEvent && v["severity"] != nil {
			r.redactEvent(v)
		}
		for name, child := range v {
			if key == "away" { // errors, by the name of their target
				v[name] = r.filter(key, child)
			} else {
				v[name] = r.filter(name, child)
			}
		}
	}
	return value
}

// redactEvent leaves the arguments of a call, and the reason for its failure, only to those who could make that call.
func (r redactor) redactEvent(event map[string]any) {
	kind, _ := event["kind"].(string)
	message, _ := event["message"].(string)
	detail, _ := event["detail"].(map[string]any)
	method, _ := detail["method"].(string)
	path, _ := detail["path"].(string)
	switch {
	case slices.Contains(adminEvents, kind) || strings.HasPrefix(path, "/v1/accounts"):
		event["message"] = hiddenDetails
		delete(event, "detail")
	case method != "" && !r.role.May(roleOfCall(method, path)):
		name, _ := detail["call"].(string)
		call := cmp.Or(name, method+" "+path)
		subject, _, found := strings.Cut(message, call)
		if event["message"], detail["changes"] = subject+call, ""; !found {
			event["message"] = hiddenDetails
		}
	}
}

// routeRoles finds the route of a call. Its handlers only carry the role.
var routeRoles = sync.OnceValue(func() *http.ServeMux {
	mux := http.NewServeMux()
	for _, route := range api.Routes() {
		mux.Handle(route.Pattern, routeRole{http.NotFoundHandler(), route.Role})
	}
	return mux
})

type routeRole struct {
	http.Handler
	role api.AccountRole
}

func roleOfCall(method, escapedPath string) api.AccountRole {
	if target, err := url.ParseRequestURI(escapedPath); err == nil {
		handler, _ := routeRoles().Handler(&http.Request{Method: method, URL: target})
		if route, ok := handler.(routeRole); ok {
			return route.role
		}
	}
	return api.Administer
}

// redactingReader passes a stream of JSON values through a redactor.
type redactingReader struct {
	io.Closer
	redactor func() redactor // a stream can outlast a change of the backup targets
	values   *json.Decoder
	next     bytes.Buffer
}

func (d *redactingReader) Read(p []byte) (int, error) {
	if d.next.Len() == 0 {
		var raw json.RawMessage
		if err := d.values.Decode(&raw); err != nil {
			return 0, err
		}
		r := d.redactor()
		if !r.mayNeedRedaction(raw) {
			d.next = *bytes.NewBuffer(append(raw, '\n'))
			return d.next.Read(p)
		}
		var value any
		tree := json.NewDecoder(bytes.NewReader(raw))
		tree.UseNumber()
		if err := tree.Decode(&value); err != nil {
			return 0, err
		}
		if err := json.NewEncoder(&d.next).Encode(r.filter("", value)); err != nil {
			return 0, err
		}
	}
	return d.next.Read(p)
}

// redactorFor returns the source of a role's redactor for one response.
func (s *Server) redactorFor(role api.AccountRole) func() redactor {
	r, refresh := redactor{role: role}, rate.Sometimes{Interval: 100 * time.Millisecond}
	return func() redactor {
		if s.BackupLocations != nil {
			refresh.Do(func() { r.locations = s.BackupLocations() })
		}
		return r
	}
}
