package node_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/node"
	"vmctl/node/api"
	"vmctl/node/events"
)

// webhookRecorder is a webhook server that records the notifications it receives.
type webhookRecorder struct {
	*httptest.Server
	mu       sync.Mutex
	received []string
}

func newWebhookRecorder(t *testing.T) *webhookRecorder {
	e := &webhookRecorder{}
	e.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var d events.NotificationPayload
		if err := json.NewDecoder(r.Body).Decode(&d); err != nil {
			t.Error(err)
		}
		e.mu.Lock()
		defer e.mu.Unlock()
		e.received = append(e.received, strings.TrimPrefix(d.VM+"/", "/")+d.Kind+string(d.State))
	}))
	t.Cleanup(e.Close)
	return e
}

func (e *webhookRecorder) has(entry string) func() bool {
	return func() bool {
		e.mu.Lock()
		defer e.mu.Unlock()
		return slices.Contains(e.received, entry)
	}
}

// all returns the received notifications, separated by spaces.
func (e *webhookRecorder) all() string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return strings.Join(e.received, " ")
}

// alarmKinds returns the kinds of the node's active alarms.
func (a *agent) alarmKinds(t *testing.T) (kinds []string) {
	t.Helper()
	status, err := a.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, alarm := range status.Node.Alarms {
		kinds = append(kinds, alarm.Kind)
	}
	return kinds
}

// eventKinds returns the kinds of the events that the node has recorded.
func (a *agent) eventKinds(t *testing.T) (kinds []string) {
	t.Helper()
	err := a.Events(t.Context(), api.EventFilter{}, func(e api.Event) error {
		kinds = append(kinds, e.Kind)
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return kinds
}

// waitForPeers waits until each agent reports both nodes as reachable.
func waitForPeers(t *testing.T, agents ...*agent) {
	t.Helper()
	for _, n := range agents {
		eventually(t, "the nodes to hear each other", func() bool {
			cluster, err := n.Cluster(t.Context())
			return err == nil && len(cluster.Members) == 2 && cluster.Members[0].Reachable && cluster.Members[1].Reachable
		})
	}
}

// TestNotifications checks that a webhook and a program are notified of the peer's failure and
// return, even though another target hangs. It also checks the per-target status and that a test
// notification identifies the failing targets.
func TestNotifications(t *testing.T) {
	t.Parallel()
	recorder := newWebhookRecorder(t)
	release := make(chan struct{})
	hangs := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { <-release }))
	defer hangs.Close()
	defer close(release)
	dir := t.TempDir()
	program, log := filepath.Join(dir, "hook"), filepath.Join(dir, "log")
	script := fmt.Sprintf("#!/bin/sh\necho \"$VMCTL_NODE $VMCTL_KIND $VMCTL_STATE\" >>%s\n[ $VMCTL_KIND != notify-test ]\n", log)
	if err := os.WriteFile(program, []byte(script), 0o755); err != nil {
		t.Fatal(err)
	}
	config := newConfig(t, "a")
	config.Notify = events.NotifyConfig{
		{Webhook: hangs.URL, Timeout: time.Second},
		{Webhook: recorder.URL, Least: events.NotifySeverityAlarm},
		{Exec: program, Least: events.NotifySeverityAlarm},
	}
	silent := newConfig(t, "b")
	silent.Notify = events.NotifyConfig{} // otherwise it would use the site's targets
	a, b := runAgent(t, config), runAgent(t, silent)
	join(t, a, b)
	b.stop()
	eventually(t, "the webhook to hear of the failure", recorder.has("peer-loston"))
	b = runAgent(t, b.config)
	eventually(t, "the webhook to hear of the return", recorder.has("peer-lostoff"))
	if recorder.has("agent-started")() {
		t.Error("an alarms-only webhook received an ordinary event")
	}
	eventually(t, "the program to have run", func() bool {
		data, _ := os.ReadFile(log)
		return strings.Contains(string(data), "a peer-lost on\n") && strings.Contains(string(data), "a peer-lost off\n")
	})
	eventually(t, "the node to show how its targets fare", func() bool {
		status, err := a.Status(t.Context())
		if err != nil || len(status.Node.Notify) != 3 {
			t.Fatalf("%+v, %v", status.Node.Notify, err)
		}
		hangs, webhook, program := status.Node.Notify[0], status.Node.Notify[1], status.Node.Notify[2]
		return hangs.Waiting > 0 && hangs.Delivered == 0 && webhook.Waiting == 0 && webhook.Delivered > 1 && program.Delivered > 1
	})
	tests, err := a.NotifyTest(t.Context())
	if err != nil || len(tests) != 3 || tests[0].OK || !tests[1].OK || tests[2].OK || !strings.Contains(tests[2].Error, "exit status 1") {
		t.Errorf("%+v, %v", tests, err)
	}
	if !recorder.has("notify-test")() {
		t.Error("the webhook did not receive the test notification")
	}
	wantError(t, "a test without targets", errOf(b.NotifyTest(t.Context())), api.Conflict, "notify")
}

// TestNotificationsAfterRestart checks that the next agent delivers pending notifications, and
// delivers none twice.
func TestNotificationsAfterRestart(t *testing.T) {
	t.Parallel()
	var unavailable atomic.Bool
	unavailable.Store(true)
	recorder := newWebhookRecorder(t)
	flaky := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if unavailable.Load() {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		recorder.Config.Handler.ServeHTTP(w, r)
	}))
	defer flaky.Close()
	config := newConfig(t, "a")
	config.Notify = events.NotifyConfig{{Webhook: flaky.URL}}
	create := func(a *agent, name string) {
		t.Helper()
		if _, err := a.Create(t.Context(), []byte("{name: "+name+", memory: 64M}")); err != nil {
			t.Fatal(err)
		}
	}
	a := runAgent(t, config)
	create(a, "one")
	a.stop()
	unavailable.Store(false)
	for _, name := range []string{"two", "three"} { // delivery is ordered, so the last event implies the others
		a = runAgent(t, config)
		create(a, name)
		eventually(t, name+" to be told", recorder.has(name+"/guest-created"))
		a.stop()
	}
	if got := recorder.all(); !strings.HasPrefix(got, "agent-started ") || strings.Count(got, "one/guest-created agent-stopping") != 1 ||
		strings.Count(got, "one/guest-created") != 1 || strings.Count(got, "two/guest-created") != 1 {
		t.Errorf("told %q", got)
	}
}

func TestInvalidNotifyTarget(t *testing.T) {
	t.Parallel()
	config := newConfig(t, "a")
	config.Notify = events.NotifyConfig{{Exec: filepath.Join(t.TempDir(), "none")}}
	a := runAgent(t, config) // a missing program must not keep the agent from starting
	status, err := a.Status(t.Context())
	if err != nil || len(status.Node.Alarms) != 1 || !strings.Contains(status.Node.Alarms[0].Text, "notify: target 1: find the program") {
		t.Errorf("%+v, %v", status.Node.Alarms, err)
	}
	a.stop()
	file := filepath.Join(t.TempDir(), "c")
	for text, wantText := range map[string]string{
		"notify: [{webhok: x}]":                           "webhok",
		"notify: [{webhook: 'https://x/', syslog: true}]": "",
	} {
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		config, err := node.ReadConfig(file)
		if wantText != "" {
			wantError(t, text, err, api.Usage, wantText)
			continue
		}
		config.StateDir, config.RuntimeDir, config.RAMDir = t.TempDir(), t.TempDir(), t.TempDir()
		wantError(t, text, startError(t, config), api.Usage, "target 1")
	}
}

// TestGuestCountExcludesPeer checks that a node lists the peer's guests but does not count them as
// its own.
func TestGuestCountExcludesPeer(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	if _, err := b.Create(t.Context(), []byte("{name: web, memory: 64M, protection: {level: none}}")); err != nil {
		t.Fatal(err)
	}
	for {
		statusA, err := a.Status(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if len(statusA.VMs) == 0 {
			continue // not yet synchronized
		}
		statusB, err := b.Status(t.Context())
		if err != nil || statusA.Node.Guests != 0 || statusB.Node.Guests != 1 {
			t.Errorf("a counts %d, b %d, %v", statusA.Node.Guests, statusB.Node.Guests, err)
		}
		return
	}
}

// TestMaintenanceMode checks that maintenance persists across an agent restart and that the peer
// does not treat the node's absence as a failure. A node in maintenance does not create, start or
// receive guests.
func TestMaintenanceMode(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	if _, err := b.Create(ctx, []byte("{name: web, memory: 64M, protection: {level: none}}")); err != nil {
		t.Fatal(err)
	}
	if _, err := a.Maintenance(ctx, true); err != nil {
		t.Fatal(err)
	}
	report, err := b.Maintenance(ctx, true) // there is no node to drain to
	if err != nil || !report.On || len(report.Stay) != 0 || len(report.Stopped) != 1 || !strings.Contains(report.Stopped[0].Reason, "a is in maintenance") {
		t.Errorf("%+v, %v", report, err)
	}
	if _, err := a.Maintenance(ctx, false); err != nil {
		t.Fatal(err)
	}
	// The peer was notified before the command returned.
	if got := a.alarmKinds(t); !slices.Equal(got, []string{"peer-maintenance"}) {
		t.Errorf("the peer's alarms are %q, want peer-maintenance", got)
	}
	cluster, err := a.Cluster(ctx)
	if err != nil || cluster.Members[1].State != api.MemberMaintenance {
		t.Errorf("%+v, %v", cluster, err)
	}
	wantError(t, "a guest made in maintenance", errOf(b.Create(ctx, []byte("{name: x, memory: 64M}"))), api.Conflict, "maintenance off")
	wantError(t, "a start in maintenance", errOf(b.Act(ctx, "web", api.Start, 0)), api.Conflict, "maintenance off")

	b.stop()
	eventually(t, "the peer to be missed", func() bool { return slices.Contains(a.eventKinds(t), "peer-away") })
	if got := a.alarmKinds(t); !slices.Equal(got, []string{"peer-maintenance"}) {
		t.Errorf("alarms while the node is down: %q, want peer-maintenance", got)
	}
	b = runAgent(t, b.config)
	waitForPeers(t, a, b)
	status, err := b.Status(ctx)
	if err != nil || !status.Node.Maintenance {
		t.Errorf("maintenance mode did not survive an agent restart: %+v, %v", status.Node, err)
	}
	report, err = a.Maintenance(ctx, true) // both nodes in maintenance
	if err != nil || len(report.Moved) != 0 {
		t.Errorf("%+v, %v", report, err)
	}
	why, err := b.Why(ctx, "web")
	if err != nil || !strings.Contains(why.Reason, "a is in maintenance: guests cannot be switched over to it") {
		t.Errorf("why: %+v, %v", why, err)
	}
	eventually(t, "the guest to be known to the peer", func() bool { return errOf(a.VM(ctx, "web")) == nil })
	for _, n := range []*agent{a, b} {
		if _, err := n.Maintenance(ctx, false); err != nil {
			t.Fatal(err)
		}
	}
	for _, n := range []*agent{a, b} {
		eventually(t, "the alarms to end", func() bool { return len(n.alarmKinds(t)) == 0 })
	}
	if slices.Contains(a.eventKinds(t), "peer-lost") {
		t.Error("maintenance was reported as a peer failure")
	}
}

// TestNodeShutdown checks that the agent exits after the shutdown command, and that the peer does
// not treat this as a failure.
func TestNodeShutdown(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	report, err := b.Shutdown(ctx)
	if err != nil || report.Node != "b" {
		t.Fatalf("%+v, %v", report, err)
	}
	eventually(t, "the agent to end", func() bool { _, err := b.Status(ctx); return err != nil })
	b.stop()
	if got := a.alarmKinds(t); !slices.Equal(got, []string{"peer-off"}) {
		t.Errorf("the peer's alarms are %q, want peer-off", got)
	}
	eventually(t, "the peer to be missed", func() bool { return slices.Contains(a.eventKinds(t), "peer-away") })
	b = runAgent(t, b.config)
	eventually(t, "the alarm to end", func() bool { return len(a.alarmKinds(t)) == 0 })
	if _, err := b.Create(ctx, []byte("{name: web, memory: 64M, protection: {level: none}}")); err != nil {
		t.Errorf("create after the node restarted: %v", err)
	}
	if slices.Contains(a.eventKinds(t), "peer-lost") {
		t.Error("a planned shutdown was reported as a peer failure")
	}
}

// fakeServiceManager simulates a host that is or is not shutting down.
type fakeServiceManager struct {
	stopping bool
	mu       sync.Mutex
	extended int
}

func (p *fakeServiceManager) IsHostShuttingDown(context.Context) bool { return p.stopping }
func (p *fakeServiceManager) ExtendStopTimeout(time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.extended++
}
func (p *fakeServiceManager) StopOwnService(context.Context) (bool, error) { return false, nil }

// TestHostShutdownIsAnnounced checks that the agent notifies the peer when its host shuts down, but
// not when only the agent stops.
func TestHostShutdownIsAnnounced(t *testing.T) {
	t.Parallel()
	for _, stopping := range []bool{false, true} {
		config, p := newConfig(t, "b"), &fakeServiceManager{stopping: stopping}
		config.Host = p
		a, b := startAgent(t, "a"), runAgent(t, config)
		join(t, a, b)
		b.stop()
		want := map[bool]string{false: "peer-lost", true: "peer-off"}[stopping]
		eventually(t, "the alarm "+want, func() bool { return slices.Equal(a.alarmKinds(t), []string{want}) })
		if p.extended > 0 != stopping {
			t.Errorf("host shutting down: %v, stop timeout extended %d times", stopping, p.extended)
		}
		a.stop()
	}
}

// TestDivergedDisks checks that diverged disks are listed on both nodes and can be removed through
// either.
func TestDivergedDisks(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	v, err := a.Create(ctx, []byte("{name: web, memory: 64M, protection: {level: none}}"))
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(b.config.StateDir, "guests", v.UUID, "kept-epoch-7")
	if err := os.MkdirAll(path, 0o700); err != nil {
		t.Fatal(err)
	}
	if _, err := a.Maintenance(ctx, false); err != nil { // forces a state exchange
		t.Fatal(err)
	}
	eventually(t, "both to show it", func() bool {
		for _, n := range []*agent{a, b} {
			v, err := n.VM(ctx, "web")
			if err != nil || len(v.Kept) != 1 || v.Kept[0].Node != "b" || v.Kept[0].Path != path {
				return false
			}
		}
		return true
	})
	wantError(t, "disks of no epoch", a.RemoveKept(ctx, "web", 8, false), api.NotFound, "vm diverged")
	if err := a.RemoveKept(ctx, "web", 7, false); err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(path); !os.IsNotExist(err) || !slices.Contains(b.eventKinds(t), "kept-removed") {
		t.Errorf("%v, %q", err, b.eventKinds(t))
	}
	if v, err := a.VM(ctx, "web"); err != nil || len(v.Kept) != 0 {
		t.Errorf("%+v, %v", v.Kept, err)
	}
}
