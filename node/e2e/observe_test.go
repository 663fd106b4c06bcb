package e2e

import (
	"errors"
	"fmt"
	"time"

	"vmctl/node/api"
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

// waitForProgress waits until the guest has done one second of work since the given status, without
// a reboot.
func (b *testbed) waitForProgress(from lab.GuestStatus) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 20*time.Second, func() error {
		if now, _, _ := b.recorder.LastGuestStatus(); now.Counter < from.Counter+lab.WorkloadStepsPerSecond || now.Token != from.Token {
			return fmt.Errorf("the guest stands still: counter %d, then %d", from.Counter, now.Counter)
		}
		return nil
	}))
}

// waitForRecordAfter waits for a UDP status record from the guest that arrives after the given
// time, and returns it.
func (b *testbed) waitForRecordAfter(at time.Time) (status lab.GuestStatus) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
		var lastSeen time.Time
		if status, _, lastSeen = b.recorder.LastGuestStatus(); !lastSeen.After(at) {
			return api.Errorf(api.Failed, "the guest says nothing since %v", at)
		}
		return nil
	}))
	return status
}

// waitForStandby waits until both the owner and the peer's guard report a ready standby.
func (b *testbed) waitForStandby(owner, peer *lab.Host) {
	b.t.Helper()
	_, err := owner.WaitForGuestState(b.t.Context(), 20*time.Second, func(v api.VM) error {
		if err := lab.StandbyQEMUReady(v); err != nil {
			return err
		}
		if !peer.HasStandbyQEMU(b.t.Context(), b.vm.UUID) {
			return fmt.Errorf("%s has no standby", peer.Name)
		}
		return nil
	})
	b.must(err)
}

// waitForBuffering waits until output buffering is active and the replica is in sync.
func (b *testbed) waitForBuffering() {
	b.t.Helper()
	_, err := b.A.WaitForGuestState(b.t.Context(), time.Minute, func(v api.VM) error {
		if v.Protection.Output == nil {
			return errors.New("its output is not held")
		}
		return nil
	})
	b.must(err)
	b.waitSynced(b.A)
}

// waitUntilStable sleeps until the guest has run for 10 s since its last recovery (a failover or
// restart). vmctl counts an earlier QEMU exit as a failure of that recovery.
func (b *testbed) waitUntilStable() {
	const stable = 10 * time.Second
	time.Sleep(time.Until(b.recovered.Add(stable + time.Second)))
}

// verifyDisksAtRest checks the guest's disks on a host where the guest is not running.
func (b *testbed) verifyDisksAtRest(h *lab.Host) {
	b.t.Helper()
	found, err := h.VerifyStoppedGuestDisks(b.t.Context(), b.vm.UUID)
	b.must(err)
	b.t.Logf("the guest's disks at rest on %s: %s", h.Name, found)
}

// expectEvent fails the test unless a host has logged an event of this kind since the test began.
// It does not wait.
func (b *testbed) expectEvent(h *lab.Host, kind string) {
	b.t.Helper()
	found := false
	err := h.API().Events(b.t.Context(), api.EventFilter{Since: b.began}, func(e api.Event) error {
		found = found || e.Kind == kind
		return nil
	})
	b.must(err)
	if !found {
		b.t.Errorf("no event %q on %s", kind, h.Name)
	}
}

// waitForAlarm waits until an alarm is raised or cleared. The timeout is long because some
// conditions are checked only every 20 s.
func (b *testbed) waitForAlarm(h *lab.Host, kind string, wantRaised bool) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 45*time.Second, func() error {
		status, err := h.API().Status(b.t.Context())
		if err != nil {
			return err
		}
		raised := false
		for _, a := range status.Node.Alarms {
			raised = raised || a.Kind == kind
		}
		if raised != wantRaised {
			return errors.New("alarm " + kind + " is not as it should be")
		}
		return nil
	}))
}
