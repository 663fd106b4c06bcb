package audit

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// Event kinds that the audit trail records.
const (
	EventCallRequested  = "requested"
	EventCallRefused    = "request-refused"
	EventCallFailed     = "request-failed"
	LoginFailed         = "login-failed"
	EventOmittedSummary = "events-omitted"
)

// EventRecorder is the event log to which a Trail writes.
type EventRecorder interface {
	// Record appends an event. detail holds alternating keys and values.
	Record(severity, kind, guest, message string, detail ...string)
	// RecordLowPriorityEvent is like Record, for an event that a client can trigger at will. Such
	// events have their own quota in the log, so a flood of them cannot push out other events.
	RecordLowPriorityEvent(severity, kind, guest, message string, detail ...string)
}

// Trail is the audit trail of one agent.
type Trail struct {
	Journal EventRecorder
	// LookupGuestSpec looks up a guest by name or UUID.
	LookupGuestSpec func(name string) (specs.Spec, bool)

	mu       sync.Mutex
	throttle throttle
	failing  map[string]bucket // each client's remaining allowance of failed calls, keyed by origin.rateLimitKey
}

// Run records how many audit events the rate limits have omitted. It does so once a minute, and a
// final time when ctx is done.
func (t *Trail) Run(ctx context.Context) {
	for ctx.Err() == nil {
		wait.Sleep(ctx, time.Minute)
		t.mu.Lock()
		summaries := t.throttle.summaries()
		t.mu.Unlock()
		for guest, text := range summaries {
			t.Journal.RecordLowPriorityEvent(events.Warning, EventOmittedSummary, guest, text)
		}
	}
}

// AuditSocketCalls returns a handler that audits calls on the agent's socket. The server must use
// WithSocketCredentials.
func (t *Trail) AuditSocketCalls(next http.Handler) http.Handler {
	return t.handler(next, func(r *http.Request) origin { return origin{Caller: localCaller(r)} })
}

// AuditForwardedCalls returns a handler that audits calls forwarded by another node.
func (t *Trail) AuditForwardedCalls(peerName string, next http.Handler) http.Handler {
	return t.handler(next, func(r *http.Request) origin { return origin{Caller: sanitizedCaller(r), peer: peerName} })
}

func (t *Trail) handler(next http.Handler, identify func(*http.Request) origin) http.Handler {
	// Build this mux only when needed, because most connections from other nodes make only GET calls.
	changes := sync.OnceValue(func() http.Handler {
		mux := http.NewServeMux()
		mux.Handle("/", next)
		for _, route := range api.Routes() {
			if route.ChangesState() {
				mux.HandleFunc(route.Pattern, func(w http.ResponseWriter, r *http.Request) { t.serve(w, r, route, identify(r), next) })
			}
		}
		return mux
	})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet || r.Method == http.MethodHead {
			next.ServeHTTP(w, r)
			return
		}
		changes().ServeHTTP(w, r)
	})
}

// call describes a request for its audit events.
type call struct {
	origin
	method, path string
	name         string   // stands for both in the message, unless it is empty
	guests       []string // names of the affected guests
	changes      string
	forced       bool
}

func (c call) String() string {
	text := cmp.Or(c.name, c.method+" "+c.path)
	if c.forced {
		text += ", forced"
	}
	if c.changes != "" {
		text += ": " + c.changes
	}
	return text
}

func (c call) detail(more ...string) []string {
	if c.name != "" {
		more = append(more, "call", c.name)
	}
	return slices.Concat(c.origin.detail(), []string{"method", c.method, "path", c.path, "changes", c.changes, "forced", strconv.FormatBool(c.forced)}, more)
}

// maxBodyBytes limits how much of a request body is read for the audit log. It is one byte more
// than the API accepts, so that the API handler still rejects an oversized body.
const maxBodyBytes = 1<<20 + 1

// serve audits one call and passes it to next. It records the call before executing it, so that the
// event precedes the call's effects and a call that hangs is still on record. If the client's calls
// keep failing, serve records the call only once it is accepted; otherwise refused calls could fill
// the log.
func (t *Trail) serve(w http.ResponseWriter, r *http.Request, route api.Route, who origin, next http.Handler) {
	var body []byte
	if !api.IsUpload(r) {
		body, _ = io.ReadAll(io.LimitReader(r.Body, maxBodyBytes)) // ignore a read error: the API handler reads the same body and reports it
	}
	r = r.Clone(api.WithCaller(r.Context(), who.Caller))
	r.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(body), r.Body), r.Body}
	api.SetCaller(r.Context(), r.Header) // tells the other node who the caller is, in case the call is forwarded

	query, _ := route.CanonicalQuery(r.URL.Query()) // the API handler refuses an invalid one
	args := parseArguments(route.Fields(), query, body)
	c := t.describe(r, who, args)
	requested := sync.OnceFunc(func() { t.recordRequest(c, c.guests) })
	if !t.isFailingRepeatedly(who) {
		requested()
	}
	writer := &outcomeWriter{ResponseWriter: w, onAccepted: requested}
	returned := false
	defer func() {
		guest, failure := writer.outcome()
		if !returned && failure == nil { // the handler panicked, as the proxy does when another node's response is cut off
			failure = api.Errorf(api.Unreachable, "the response was cut off; the call may or may not have taken effect")
		}
		if failure != nil {
			t.recordFailure(c, failure.Code, args.loggedReason(failure))
			return
		}
		requested()
		// The request did not name this guest, as in an import, so record the call for the guest now.
		if spec, ok := t.LookupGuestSpec(guest); ok && !slices.Contains(c.guests, spec.Name) {
			t.recordRequest(c, []string{spec.Name})
		}
	}()
	next.ServeHTTP(writer, r)
	returned = true
}

func (t *Trail) describe(r *http.Request, who origin, args *arguments) call {
	c := call{origin: who, method: r.Method, path: sanitize(r.URL.EscapedPath(), maxValueLen), name: nameOfCall(r), forced: args.forced}
	names := []string{r.PathValue("vm"), args.get("vm"), args.get("as")}
	if r.Pattern == "POST /v1/vms" || r.Pattern == "POST /v1/import" ||
		strings.HasSuffix(r.Pattern, "/clone") || strings.Contains(r.Pattern, "/unregistered/") {
		names = append(names, args.get("name"))
	}
	for _, name := range names {
		if name = t.guestName(name); name != "" && !slices.Contains(c.guests, name) {
			c.guests = append(c.guests, name)
		}
	}
	var before *arguments
	if spec, ok := t.LookupGuestSpec(r.PathValue("vm")); ok && r.Method == http.MethodPatch {
		old, _ := json.Marshal(spec.WithExplicitPermissions()) // on error, the old values are not shown
		before = parseArguments(args.known, nil, old)
	}
	c.changes = args.describe(before)
	return c
}

func (t *Trail) guestName(name string) string {
	if spec, ok := t.LookupGuestSpec(name); ok {
		return spec.Name
	}
	return sanitize(name, maxNameLen)
}

// guestsOrNode returns guests or, if there are none, a list with one empty name. An event with an
// empty guest name is about the node.
func guestsOrNode(guests []string) []string {
	if len(guests) == 0 {
		return []string{""}
	}
	return guests
}

func (t *Trail) recordRequest(c call, guests []string) {
	for _, guest := range guestsOrNode(guests) {
		t.Journal.Record(events.Info, EventCallRequested, guest, fmt.Sprintf("%s asks%s: %s", c.origin, c.location(), c), c.detail()...)
	}
}

func (t *Trail) isFailingRepeatedly(who origin) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return !t.failing[who.rateLimitKey()].hasToken(failureRate, time.Now())
}

func (t *Trail) recordFailure(c call, code api.Code, reason string) {
	now, source := time.Now(), c.rateLimitKey()
	t.mu.Lock()
	if t.failing == nil {
		t.failing = map[string]bucket{}
	}
	if b := t.failing[source]; b.hasToken(failureRate, now) {
		pruneBuckets(t.failing, now)
		t.failing[source] = b.take(failureRate, now)
	}
	t.mu.Unlock()
	kind, verb := EventCallRefused, "was refused"
	if code == api.Failed || code == api.Unreachable {
		kind, verb = EventCallFailed, "failed"
	}
	for _, guest := range guestsOrNode(c.guests) {
		t.recordLimited(topic{kind: kind, source: cmp.Or(source, "the agent")}, events.Info, guest,
			fmt.Sprintf("the call of %s%s %s: %s; %s", c.origin, c.location(), verb, c, reason), c.detail("code", string(code))...)
	}
}

// recordLimited records an event that a client can trigger at will, unless events with the same key
// have exceeded their rate limit.
func (t *Trail) recordLimited(key topic, severity, guest, message string, detail ...string) {
	if _, ok := t.LookupGuestSpec(guest); ok {
		key.guest = guest
	}
	t.mu.Lock()
	allowed := t.throttle.allow(key, time.Now())
	t.mu.Unlock()
	if allowed {
		t.Journal.RecordLowPriorityEvent(severity, key.kind, guest, message, detail...)
	}
}

// networkKey returns the key by which an unauthenticated client is rate-limited: its IPv4 address
// or its IPv6 /64 prefix, since one client usually controls a whole /64.
func networkKey(address string) string {
	from, _ := netip.ParseAddrPort(address)
	addr := from.Addr().Unmap()
	if prefix, err := addr.Prefix(64); err == nil {
		return prefix.String()
	}
	return addr.String()
}

// guestInPath extracts the guest's name from a URL path. Request.PathValue cannot be used, because
// the web console may refuse a call before routing it.
var guestInPath = regexp.MustCompile(`^/(?:lines|v1/(?:vms|ha|dr/guests|node/unregistered|backup/(?:backups|replicas)))/([^/]+)`)

// RecordDeniedCall records a call that the web console refused. user is empty if the client is not
// authenticated.
func (t *Trail) RecordDeniedCall(r *http.Request, user, reason string) {
	c := call{
		origin: origin{Caller: api.Caller{User: user, Address: r.RemoteAddr}},
		method: sanitize(r.Method, maxNameLen), path: sanitize(r.URL.EscapedPath(), maxValueLen),
	}
	c.forced = r.URL.Query().Get("force") == "true"
	guest := ""
	if m := guestInPath.FindStringSubmatch(r.URL.Path); m != nil {
		guest = t.guestName(m[1])
	}
	t.recordLimited(topic{kind: EventCallRefused, source: cmp.Or(user, networkKey(r.RemoteAddr)), anonymous: user == ""}, events.Warning, guest,
		fmt.Sprintf("the call of %s from %s was refused: %s; %s", cmp.Or(user, "an unknown client"), r.RemoteAddr, c, reason), c.detail()...)
}

// RecordFailedLogin records a failed login. user must be empty unless the account exists, because
// people sometimes type their password into the name field.
func (t *Trail) RecordFailedLogin(r *http.Request, user, reason string) {
	who := origin{Caller: api.Caller{User: user, Address: r.RemoteAddr}}
	t.recordLimited(topic{kind: LoginFailed, source: networkKey(r.RemoteAddr), anonymous: true}, events.Warning, "",
		fmt.Sprintf("the login of %s from %s failed: %s", cmp.Or(user, "an unknown user"), r.RemoteAddr, reason), who.detail()...)
}

// RecordWebConsoleEvent records an event about the web console's accounts and sessions. Logins and
// lockouts are rate-limited, because any user can log in, and any client can trigger a lockout,
// arbitrarily often.
func (t *Trail) RecordWebConsoleEvent(kind, text string) {
	switch kind {
	case "login":
		user, _, _ := strings.Cut(text, " ")
		t.recordLimited(topic{kind: kind, source: user}, events.Info, "", text)
	case "login-locked":
		t.recordLimited(topic{kind: kind, source: "any address", anonymous: true}, events.Info, "", text)
	default:
		t.Journal.Record(events.Info, kind, "", text)
	}
}
