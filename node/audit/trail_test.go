package audit

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"unicode"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/store/bubbletest"
	"vmctl/vm/specs"
)

const webID = "651268ef-3396-4761-8958-0b177f74e163"

type event struct {
	kind, guest, message string
	detail               map[string]string
	expendable           bool
}

type fakeJournal struct{ events []event }

func (j *fakeJournal) Record(_, kind, guest, message string, detail ...string) {
	e := event{kind: kind, guest: guest, message: message, detail: map[string]string{}}
	for pair := range slices.Chunk(detail, 2) {
		e.detail[pair[0]] = pair[1]
	}
	j.events = append(j.events, e)
}

func (j *fakeJournal) RecordLowPriorityEvent(severity, kind, guest, message string, detail ...string) {
	j.Record(severity, kind, guest, message, detail...)
	j.events[len(j.events)-1].expendable = true
}

func newTrail() (*Trail, *fakeJournal) {
	j := new(fakeJournal)
	return &Trail{Journal: j, LookupGuestSpec: func(name string) (specs.Spec, bool) {
		return specs.Spec{Name: "web", CPUs: 1, Memory: 32 * specs.MiB, Boot: []string{"d0", "d1"}}, name == "web" || name == webID
	}}, j
}

func respondWith(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		_, _ = io.WriteString(w, body)
	}
}

// forwardCall makes a call as if the peer had forwarded it.
func forwardCall(t *Trail, agent http.Handler, call, body string) {
	method, path, _ := strings.Cut(call, " ")
	r := httptest.NewRequest(method, path, strings.NewReader(body))
	api.SetCaller(api.WithCaller(context.Background(), api.Caller{User: "root", SudoUser: "anna"}), r.Header)
	t.AuditForwardedCalls("b", agent).ServeHTTP(httptest.NewRecorder(), r)
}

var wildcard = regexp.MustCompile(`\{\w+\}`)

// TestEveryRoute checks that every route in the table is audited without leaking secrets.
func TestEveryRoute(t *testing.T) {
	for _, route := range api.Routes() {
		call := wildcard.ReplaceAllString(strings.ReplaceAll(route.Pattern, "{vm}", webID), "x")
		guest := map[bool]string{true: "web"}[strings.Contains(route.Pattern, "{vm}")]
		denying, denied := newTrail()
		method, path, _ := strings.Cut(call, " ")
		denying.RecordDeniedCall(httptest.NewRequest(method, path, nil), "monitor", "no")
		if e := denied.events; len(e) != 1 || e[0].kind != EventCallRefused || e[0].guest != guest || !strings.Contains(e[0].message, call) {
			t.Errorf("%s, denied: %+v", call, e)
		}
		fields := map[string]any{"pasword": "hunter2"}
		for _, name := range []string{"password", "secret", "token", "key", "access_key", "secret_key", "session_token", "user_data", "append"} {
			fields[name] = "hunter2"
		}
		fields["url"], fields["force"] = "https://anna:hunter2@host/file", true
		body, _ := json.Marshal(fields)
		for status, kinds := range map[int][]string{200: {EventCallRequested}, 409: {EventCallRequested, EventCallRefused}} {
			trail, j := newTrail()
			forwardCall(trail, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if got, _ := io.ReadAll(r.Body); string(got) != string(body) {
					t.Errorf("%s: the handler read %s", call, got)
				}
				if route.ChangesState() && len(j.events) == 0 {
					t.Errorf("%s was executed before it was recorded", call)
				}
				respondWith(status, map[int]string{409: `{"error": {"code": "conflict", "message": "https://anna:hunter2@host is busy"}}`}[status])(w, r)
			}), call, string(body))
			if strings.HasPrefix(call, "GET ") || strings.HasSuffix(call, "/preview") || call == "POST /v1/placement" {
				kinds = nil
			}
			if len(j.events) != len(kinds) {
				t.Fatalf("%s, status %d: %+v", call, status, j.events)
			}
			for i, e := range j.events {
				forced := route.Fields()["force"]
				words := cmp.Or(targetCalls[route.Pattern], call)
				if e.detail["method"]+" "+e.detail["path"] != call || strings.Contains(e.message, "/places") {
					t.Errorf("%s, status %d: %+v", call, status, e)
				}
				if e.kind != kinds[i] || e.guest != guest || !strings.Contains(e.message, "root (sudo user anna)") || !strings.Contains(e.message, words) ||
					e.detail["sudo_user"] != "anna" || e.detail["forwarded_by"] != "b" || e.detail["forced"] != fmt.Sprint(forced) ||
					strings.Contains(e.message, ", forced") != forced || strings.Contains(fmt.Sprint(e), "hunter2") {
					t.Errorf("%s, status %d: %+v", call, status, e)
				}
			}
		}
	}
}

func TestChangesAreDescribed(t *testing.T) {
	for _, test := range []struct{ call, body, guests, want string }{
		{"PATCH /v1/vms/web", "memory: 64M\ncpus: 1\nautostart: true\n", "web", ": memory=64M (was 32MiB) autostart=true (was false)"},
		{"PATCH /v1/vms/web?force=true", `{"boot": ["d0"]}`, "web", `, forced: boot.1="" (was d1)`},
		{"POST /v1/vms", "name: db\ncloud_init: {user: anna, password: hunter2}", "db", ": name=db cloud_init.user=anna cloud_init.password=xxxxx"},
		{"POST /v1/vms/web/migrate", `{"FORCE": true, "dry_run": false}` + strings.Repeat(" ", 200<<10), "web", "/migrate, forced"},
		{"POST /v1/ha/web/promote", `{"confirm_peer_off": true}`, "web", ", forced: confirm_peer_off=true"},
		{"POST /v1/node/maintenance", `{"on": false}`, "", ": on=false"},
		{"DELETE /v1/vms/web/disks/d1?delete=true", "", "web", "/disks/d1: delete=true"},
		{"POST /v1/vms/web/snapshots/s/clone", `{"name": "copy"}`, "web copy", ": name=copy"},
		{"PUT /v1/backup/places/nas/plan", `{"vm": "web", "keep": {"last": 3}}`, "web", ": set a schedule of the backup target nas: vm=web keep.last=3"},
		{"POST /v1/vms/web/backup", `{"place": "nas"}`, "web", "/backup: target=nas"},
		{"POST /v1/accounts", `{"name": "anna", "role": "administer"}`, "", ": name=anna role=admin"},
		{"POST /v1/vms/web/snapshots", `{"description": "a\n\u001b[2J\/b force=true"}`, "web", `: description="a �[2J/b force=true"`},
	} {
		trail, j := newTrail()
		forwardCall(trail, respondWith(200, "{}"), test.call, test.body)
		var guests []string
		for _, e := range j.events {
			if guests = append(guests, e.guest); !strings.HasSuffix(e.message, test.want) {
				t.Errorf("%s\nwant ...%s", e.message, test.want)
			}
		}
		if len(guests) == 0 || strings.Join(guests, " ") != test.guests {
			t.Errorf("%s is recorded for %q", test.call, guests)
		}
	}
}

// TestLateOutcome checks that the error or guest name in the last line of a progress stream is
// recorded.
func TestLateOutcome(t *testing.T) {
	trail, j := newTrail()
	progress := `{"phase": "copy"}` + "\n" + `{"error": {"code": "failed", "message": "the disk is full"}}` + "\n"
	forwardCall(trail, respondWith(200, progress), "POST /v1/vms/web/backup", "{}")
	forwardCall(trail, respondWith(200, `{"phase": "copy"}`+"\n"+`{"vm": "web"}`+"\n"), "POST /v1/import", `{"path": "/a.ova"}`)
	if e := j.events; len(e) != 4 || e[1].kind != EventCallFailed || !strings.HasSuffix(e[1].message, "the disk is full") ||
		e[3].kind != EventCallRequested || e[3].guest != "web" {
		t.Errorf("%+v", e)
	}
}

// TestClientCannotNameItself checks that a socket client is identified by its kernel credentials,
// not by its header.
func TestClientCannotNameItself(t *testing.T) {
	r := httptest.NewRequest(http.MethodPost, "/v1/vms/web/kill", nil)
	api.SetCaller(api.WithCaller(t.Context(), api.Caller{User: "bob", Address: "10.0.0.9:1", SudoUser: "anna"}), r.Header)
	r = r.WithContext(context.WithValue(t.Context(), credentialsKey{}, &unix.Ucred{Pid: -1, Uid: 0}))
	if got := localCaller(r); got != (api.Caller{User: "root", SudoUser: "anna"}) {
		t.Errorf("%+v", got)
	}
}

// TestFlood checks that refusals are rate-limited and counted, and that a flood hides neither a
// change nor another user's refusal.
func TestFlood(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		trail, j := newTrail()
		const calls = 1000
		refusing := trail.AuditForwardedCalls("b", respondWith(404, `{"error": {"code": "not_found", "message": "no such guest"}}`))
		for i := range calls {
			r := httptest.NewRequest(http.MethodPost, fmt.Sprintf("/v1/vms/none%d/start", i), nil)
			r.RemoteAddr = fmt.Sprintf("10.0.%d.%d:1", i/256, i%256)
			trail.RecordDeniedCall(r, "", "no token")
			api.SetCaller(api.WithCaller(t.Context(), api.Caller{User: "root", SudoUser: fmt.Sprint(i)}), r.Header)
			refusing.ServeHTTP(httptest.NewRecorder(), r)
		}
		lasting := len(slices.DeleteFunc(slices.Clone(j.events), func(e event) bool { return e.expendable }))
		recorded := len(j.events) - lasting
		if lasting != failureRate.burst || recorded != classRate.burst+topicRate.burst {
			t.Errorf("%d retained events, %d expendable events", lasting, recorded)
		}
		j.events = nil
		forwardCall(trail, respondWith(200, "{}"), "POST /v1/vms/web/kill", "")
		trail.RecordDeniedCall(httptest.NewRequest(http.MethodDelete, "/v1/cluster", nil), "monitor", "it needs the role admin")
		if len(j.events) != 2 || j.events[0].kind != EventCallRequested || j.events[0].expendable || j.events[1].detail["user"] != "monitor" {
			t.Fatalf("after the flood: %+v", j.events)
		}
		j.events = nil
		ctx, cancel := context.WithTimeout(t.Context(), 5*topicRate.interval)
		defer cancel()
		trail.Run(ctx)
		if len(j.events) != 1 || j.events[0].kind != EventOmittedSummary {
			t.Fatalf("%+v", j.events)
		}
		for _, m := range regexp.MustCompile(`(\d+) request-refused`).FindAllStringSubmatch(j.events[0].message, -1) {
			n, _ := strconv.Atoi(m[1])
			recorded += n
		}
		if recorded != 2*calls {
			t.Errorf("%d of %d refusals are accounted for: %s", recorded, 2*calls, j.events[0].message)
		}
	})
}

// FuzzArguments checks that any request body is described in one short line of text.
func FuzzArguments(f *testing.F) {
	for _, seed := range []string{"", "a: &a [*a]", `{"name": "\u001b"}`, "name: |\n a\n b", "disks: [[[{size: 1}]]]", "\xff\xfe"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, body string) {
		known := map[string]bool{"name": true, "disks": true, "size": true}
		before := parseArguments(known, nil, []byte("disks: [{size: 1}, {size: 2}]"))
		got := parseArguments(known, nil, []byte(body)).describe(before)
		if len([]rune(got)) > maxChangesLen+4 || strings.ContainsFunc(got, unicode.IsControl) {
			t.Errorf("%q", got)
		}
	})
}

// A client hangs up at the line with an error, which can abort the proxy before the end of the response.
func TestAbortedResponse(t *testing.T) {
	for body, want := range map[string]string{`{"error": {"code": "conflict", "message": "it is busy"}}`: "it is busy", `{"phase": "pre-copy"}`: "cut off"} {
		trail, j := newTrail()
		func() {
			defer func() { _ = recover() }()
			forwardCall(trail, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				respondWith(http.StatusOK, body+"\n")(w, r)
				panic(http.ErrAbortHandler)
			}), "POST /v1/vms/web/migrate", "{}")
		}()
		if last := j.events[len(j.events)-1]; !strings.Contains(last.message, want) {
			t.Errorf("after %s, the event is %q", body, last.message)
		}
	}
}

func TestRefusedSecretsAreNotLogged(t *testing.T) {
	for _, body := range []string{
		`{"cloud_init": {"user_data": "password: hunter2 and more"}}`, `{"cloud_init": {"ssh_keys": ["hunter2 is private"]}}`,
		`{"cloud_init": "password: hunter2"}`, "cloud_init:\n user_data: |\n hunter2",
	} {
		trail, journal := newTrail()
		forwardCall(trail, respondWith(http.StatusBadRequest, `{"error": {"code": "`+string(api.Usage)+`", "message": "at hunter2"}}`), "PATCH /v1/vms/web", body)
		if logged := fmt.Sprint(journal.events); strings.Contains(logged, "hunter2") || !strings.Contains(logged, "was refused") {
			t.Errorf("%s: the log has %s", body, logged)
		}
	}
}
