package events

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
)

type fixedSite string

func (s fixedSite) DescribeSite(context.Context) string { return string(s) }

type mailAndWebhook struct {
	*Notifier
	mail, webhook fakeSender
	position      uint64
}

func startMailAndWebhook(t *testing.T) *mailAndWebhook {
	m := &mailAndWebhook{}
	m.Notifier = newNotifierWithSenders([]sender{&m.mail, &m.webhook}, discardLog)
	m.targets[0].kind = "mail"
	m.site = fixedSite("Host a is unreachable.")

	var running sync.WaitGroup
	running.Go(func() { m.Run(t.Context()) })
	t.Cleanup(running.Wait)
	return m
}

func (m *mailAndWebhook) record(kind, guest string, state AlarmState, pause time.Duration) {
	m.position++
	m.Notify(Event{Kind: kind, VM: guest, State: state, Position: m.position})
	time.Sleep(pause)
	synctest.Wait()
}

func TestDeadHostIsOneMail(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		m := startMailAndWebhook(t)
		m.record("unprotected", "early", AlarmOn, 3*time.Second)
		m.record("peer-lost", "", AlarmOn, 0)
		m.record("drive-failing", "", AlarmOn, 0)
		for i := range 40 {
			m.record("guest-resumed", fmt.Sprint("guest-", i), NoAlarmChange, 0)
			m.record("unprotected", fmt.Sprint("guest-", i), AlarmOn, time.Second)
		}
		if cursors := m.NotificationCursors(); cursors[0].Position != 0 || len(m.webhook.got) != 83 {
			t.Errorf("the webhook has %d events; a crash would resume at %+v", len(m.webhook.got), cursors)
		}

		m.record("not-protected", "", AlarmOn, time.Minute)
		m.record("clock-behind", "guest-0", NoAlarmChange, 10*time.Minute)
		if waiting := m.TargetStatuses()[0].Waiting; waiting != 0 {
			t.Errorf("%d gathered events count as a backlog", waiting)
		}

		m.record("peer-lost", "", AlarmOff, 0)
		m.record("unprotected", "early", AlarmOff, time.Hour)
		if got := m.mail.summary(); got != "drive-failingon peer-loston peer-lostoff" {
			t.Fatalf("mail: %s", got)
		}

		text := m.mail.got[1].Message
		if !strings.HasPrefix(text, "Host a is unreachable.") || strings.Count(text, "ALARM: unprotected") != 41 {
			t.Errorf("the digest is incomplete:\n%s", text)
		}
		if got := m.NotificationCursors()[0].Position; got != m.position {
			t.Errorf("the cursor is at %d of %d", got, m.position)
		}
	})
}

func TestMailWithoutOutageIsNotSummedUp(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		m := startMailAndWebhook(t)
		m.record("drive-failing", "", AlarmOn, 0)
		if got := m.mail.summary(); got != "drive-failingon" {
			t.Errorf("an alarm with another cause waits: %q", got)
		}

		m.record("unprotected", "web", AlarmOn, 0)
		m.record("unprotected", "db", AlarmOn, digestLead)
		if got := m.mail.summary(); got != "drive-failingon web/unprotectedon db/unprotectedon" {
			t.Error(got)
		}
	})
}

func TestStoppingAgentSendsItsDigests(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		m := startMailAndWebhook(t)
		for _, state := range []AlarmState{AlarmOn, AlarmOff} {
			m.record("peer-lost", "", state, 0)
			m.record("unprotected", "web", state, time.Second)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		m.Drain(ctx)
		if got := m.mail.summary(); got != "peer-loston peer-lostoff" {
			t.Error(got)
		}
	})
}

func TestEndlessEventsDoNotHoldADigestBack(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		m := startMailAndWebhook(t)
		m.record("peer-lost", "", AlarmOn, 0)
		for i := range int(digestMax / time.Second) {
			m.record("recovery-retry", fmt.Sprint("guest-", i), NoAlarmChange, time.Second)
		}
		if got := m.mail.summary(); got != "peer-loston" {
			t.Error(got)
		}
	})
}

func TestDigestIsNamedAfterItsWorstEvent(t *testing.T) {
	digest := digestOf([]NotificationPayload{
		{Kind: "unprotected", Severity: NotifySeverityAlarm, State: AlarmOff},
		{Kind: "guest-started", Severity: NotifySeverityInfo},
		{Kind: "guest-crashed", Severity: NotifySeverityWarning},
	})
	if digest.Kind != "guest-crashed" {
		t.Errorf("the subject is %q", mailTitle(digest))
	}
}

func TestUnrelatedAlarmOvertakesGatheredMail(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		m := startMailAndWebhook(t)
		m.record("unprotected", "web", AlarmOn, 0)
		m.record("drive-failing", "", AlarmOn, 0)
		if got := m.mail.summary(); got != "drive-failingon" {
			t.Errorf("mail: %q", got)
		}
		if got := m.NotificationCursors()[0].Position; got != 0 {
			t.Errorf("a crash would skip the gathered event, since the cursor is at %d", got)
		}
	})
}

func TestGatheringDropsNoEvent(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		m := startMailAndWebhook(t)
		m.record("peer-lost", "", AlarmOn, 0)
		for i := range maxQueued + 10 {
			m.record("guest-resumed", fmt.Sprint("guest-", i), NoAlarmChange, time.Millisecond)
		}
		if lost := m.TargetStatuses()[0].Lost; lost != 0 {
			t.Errorf("%d events were dropped although the mail server works", lost)
		}
	})
}

func TestStandingAlarmsAreNoOutage(t *testing.T) {
	standing := []NotificationPayload{{Kind: "unprotected", VM: "web", State: AlarmOn, preexisting: true}}
	if _, isDigest := mailDue(standing, outage{}); isDigest {
		t.Error("a new target gets a digest although no host was lost")
	}
}
