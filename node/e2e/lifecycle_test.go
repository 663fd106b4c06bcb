package e2e

import (
	"fmt"
	"time"

	"vmctl/packaging/lab"
)

// waitForNotification waits until the webhook has received a host's alarm in the given state, "on"
// or "off".
func (b *testbed) waitForNotification(h *lab.Host, kind, state string) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 15*time.Second, func() error {
		if b.webhook.CountNotifications(h, kind, state) == 0 {
			return fmt.Errorf("the webhook did not hear that %s of %s is %s", kind, h.Name, state)
		}
		return nil
	}))
}

// flushNotifications waits until a host has delivered all queued notifications, because the queue
// is lost when the agent dies. The event log records that an alarm has cleared, but a webhook that
// missed that notification would show the alarm forever, and the lab would not look clean. After a
// partition, the agent retries the delivery only every few seconds.
func (b *testbed) flushNotifications(h *lab.Host) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 30*time.Second, func() error {
		status, err := h.API().Status(b.t.Context())
		if err != nil {
			return err
		}
		for _, target := range status.Node.Notify {
			if target.Waiting > 0 {
				return fmt.Errorf("%s has not told %s of %d events: %s", h.Name, target.Target, target.Waiting, target.Error)
			}
		}
		return nil
	}))
}

// powerCut flushes a host's notifications, cuts its power and returns the time of the cut.
func (b *testbed) powerCut(h *lab.Host) time.Time {
	b.t.Helper()
	b.flushNotifications(h)
	cut := time.Now()
	b.must(h.PowerCut(b.t.Context()))
	return cut
}

// killAgent flushes a host's notifications, kills its agent and returns the time of the kill.
func (b *testbed) killAgent(h *lab.Host) time.Time {
	b.t.Helper()
	b.flushNotifications(h)
	killed := time.Now()
	b.must(h.KillAgent())
	return killed
}

// activeAlarms returns the kinds of the alarms that a host shows.
func (b *testbed) activeAlarms(h *lab.Host) (kinds []string) {
	b.t.Helper()
	status, err := h.API().Status(b.t.Context())
	b.must(err)
	for _, a := range status.Node.Alarms {
		kinds = append(kinds, a.Kind)
	}
	return kinds
}

// waitForAgentExit waits until a host's agent has exited by itself.
func (b *testbed) waitForAgentExit(h *lab.Host) {
	b.t.Helper()
	select {
	case <-h.AgentExited():
	case <-time.After(20 * time.Second):
		b.t.Fatalf("the agent of %s did not exit", h.Name)
	}
}
