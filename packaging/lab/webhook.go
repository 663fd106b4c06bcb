package lab

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
)

// WebhookReceiver is an HTTP server on the test network that records the agents' notifications.
type WebhookReceiver struct {
	server *http.Server
	done   chan struct{}

	mu       sync.Mutex
	since    time.Time // earlier events are ignored
	received []string
}

const webhookPort = 9001

// StartWebhookReceiver starts a WebhookReceiver and configures both nodes to notify it from the
// next start of their agents.
func (l *Lab) StartWebhookReceiver() (*WebhookReceiver, error) {
	e := &WebhookReceiver{done: make(chan struct{})}
	e.server = &http.Server{Handler: http.HandlerFunc(e.handle), ReadHeaderTimeout: 10 * time.Second}
	var listener net.Listener
	err := l.inSwitch(func() (err error) {
		listener, err = net.Listen("tcp", fmt.Sprintf("%s:%d", SwitchAddr, webhookPort))
		return err
	})
	if err != nil {
		return nil, err
	}
	go func() { defer close(e.done); _ = e.server.Serve(listener) }()
	if err := l.ConfigureWebhook(); err != nil {
		e.Close()
		return nil, err
	}
	return e, nil
}

// ConfigureWebhook replaces the config of both nodes with one that only notifies the
// WebhookReceiver. It takes effect at the next start of their agents.
func (l *Lab) ConfigureWebhook() error {
	text := fmt.Sprintf("notify: [{webhook: 'http://%s:%d/'}]\n", SwitchAddr, webhookPort)
	return errors.Join(l.A.WriteAgentConfig(text), l.B.WriteAgentConfig(text))
}

// handle records one notification as "node kind state".
func (e *WebhookReceiver) handle(w http.ResponseWriter, r *http.Request) {
	var d struct {
		Node, Kind, State string
		Time              time.Time
	}
	if err := json.NewDecoder(r.Body).Decode(&d); err != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	if d.Time.Before(e.since) {
		return
	}
	e.received = append(e.received, d.Node+" "+d.Kind+" "+d.State)
}

// CountNotifications returns how often a host has sent a notification of this kind and state. The
// state of an alarm is "on" or "off".
func (e *WebhookReceiver) CountNotifications(h *Host, eventKind, alarmState string) (n int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, line := range e.received {
		if line == h.Name+" "+eventKind+" "+alarmState {
			n++
		}
	}
	return n
}

// ActiveAlarms returns the alarms, as "node kind", that were reported as raised and not yet as
// cleared.
func (e *WebhookReceiver) ActiveAlarms() (open []string) {
	on := map[string]bool{}
	for _, line := range e.Notifications() {
		if alarm, ok := strings.CutSuffix(line, " on"); ok {
			on[alarm] = true
		} else if alarm, ok := strings.CutSuffix(line, " off"); ok {
			delete(on, alarm)
		}
	}
	return slices.Sorted(maps.Keys(on))
}

// Reset discards the recorded notifications. Notifications of earlier events that arrive later are
// ignored too, because agents delay repeated events.
func (e *WebhookReceiver) Reset() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.since, e.received = time.Now(), nil
}

// Notifications returns all recorded notifications in order, as "node kind state".
func (e *WebhookReceiver) Notifications() []string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Clone(e.received)
}

// Close stops the server.
func (e *WebhookReceiver) Close() {
	_ = e.server.Close()
	<-e.done
}
