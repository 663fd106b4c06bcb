package events

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
)

// fakeJournal is an in-memory event log that outlives several runs of a notifier.
type fakeJournal struct {
	events    []Event
	cursors   []NotificationCursor
	trimmedTo uint64 // events up to this position have been trimmed
	alarms    []Event
	current   *Notifier
	stop      func()
}

// open starts a notifier, as a new agent would. targets maps each target's key to its sender.
func (b *fakeJournal) open(t *testing.T, targets map[string]sender) (gone []RemovedNotifyTarget) {
	t.Helper()
	var senders []sender
	var keys []string
	for key := range targets {
		keys = append(keys, key)
	}
	slices.Sort(keys)
	for _, key := range keys {
		senders = append(senders, targets[key])
	}
	n := newNotifierWithSenders(senders, discardLog)
	for i, key := range keys {
		n.targets[i].key = key
		n.targets[i].kind, _, _ = strings.Cut(key, "-")
	}
	var last uint64
	if len(b.events) > 0 {
		last = b.events[len(b.events)-1].Position
	}
	gone = n.ReplayUndelivered(b.cursors, last, b.alarms, func(position uint64) []Event {
		return afterPosition(b.events, max(position, b.trimmedTo))
	})
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { n.Run(ctx) })
	b.current, b.stop = n, sync.OnceFunc(func() { cancel(); running.Wait() })
	t.Cleanup(b.stop)
	synctest.Wait()
	return gone
}

func (b *fakeJournal) write(kind string, state AlarmState) {
	position := uint64(len(b.events) + 1)
	e := Event{Kind: kind, State: state, Severity: NotifySeverityWarning, Time: time.Now(), ID: fmt.Sprintf("id-%d", position), Position: position}
	b.events = append(b.events, e)
	b.current.Notify(e)
	synctest.Wait()
}

// ids returns the IDs of the accepted deliveries.
func (f *fakeSender) ids() (list []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, d := range f.got {
		list = append(list, strings.TrimPrefix(d.ID, "id-"))
	}
	return list
}

// switchableSender returns a sender, and a function that makes the sender reachable or unreachable.
func switchableSender() (f *fakeSender, setReachable func(bool)) {
	var down bool
	f = &fakeSender{answer: func(int, NotificationPayload) error {
		if down {
			return errors.New("away")
		}
		return nil
	}}
	return f, func(reachable bool) {
		f.mu.Lock()
		defer f.mu.Unlock()
		down = !reachable
	}
}

// TestResume checks that a restarted notifier sends a target its undelivered events in order,
// before new events and with the same IDs. No event up to the target's stored delivery position is
// sent again.
func TestResume(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var b fakeJournal
		late, open := switchableSender()
		prompt := &fakeSender{}
		targets := map[string]sender{"webhook-a": late, "webhook-b": prompt}
		b.open(t, targets)
		b.write("first", NoAlarmChange)
		open(false)
		b.write("lost", AlarmOn)
		b.write("plain", NoAlarmChange)
		b.cursors = b.current.NotificationCursors()
		b.write("lost", AlarmOff) // after the cursors were last stored
		b.stop()
		open(true)
		prompt.reset()
		b.open(t, targets)
		b.write("new", NoAlarmChange)
		if got := late.summary(); got != "first loston plain lostoff new" || fmt.Sprint(late.ids()) != "[1 2 3 4 5]" {
			t.Errorf("%s, ids %v", got, late.ids())
		}
		if got := prompt.summary(); got != "lostoff new" { // delivered after the stored cursor, so sent again
			t.Errorf("the target that was up to date received %s", got)
		}
		b.cursors = b.current.NotificationCursors()
		b.stop()
		late.reset()
		b.open(t, targets)
		if got := late.summary(); got != "" {
			t.Errorf("nothing was pending, but the target received %s", got)
		}
	})
}

// TestResumeAtAnyMoment kills the notifier and stores its delivery positions at random times. It
// checks that no event is lost, and that alarms are raised and cleared in the right order.
func TestResumeAtAnyMoment(t *testing.T) {
	for seed := range uint64(40) {
		bubbletest.Test(t, func(t *testing.T) {
			random, answers := rand.New(rand.NewPCG(seed, 7)), rand.New(rand.NewPCG(seed, 8)) // answers is used only by the sender
			refused, newest := map[string]bool{}, map[string]uint64{}
			f := &fakeSender{}
			f.answer = func(_ int, d NotificationPayload) error {
				switch {
				case answers.IntN(3) == 0:
					return errors.New("away")
				case answers.IntN(12) == 0 && d.State == NoAlarmChange:
					refused[d.ID] = true
					newest[d.Kind] = max(newest[d.Kind], d.position) // a delivery also covers the earlier repeats that were suppressed
					return errRefused
				}
				return nil
			}
			var b fakeJournal
			for range 8 {
				b.open(t, map[string]sender{"exec-a": f})
				for range random.IntN(12) {
					kind, state := fmt.Sprint(random.IntN(4)), NoAlarmChange // few kinds, so that some events are suppressed as repeats
					if random.IntN(2) == 0 {
						kind = "alarm"
						if state = AlarmOn; len(b.alarms) > 0 {
							state = AlarmOff
						}
					}
					if b.write(kind, state); state != NoAlarmChange {
						b.alarms = nil
						if state == AlarmOn {
							b.alarms = b.events[len(b.events)-1:]
						}
					}
					if time.Sleep(time.Duration(random.IntN(12)) * time.Second); random.IntN(3) == 0 {
						b.cursors = b.current.NotificationCursors()
					}
				}
				b.stop()
			}
			f.answer = nil
			b.open(t, map[string]sender{"exec-a": f})
			time.Sleep(time.Hour)
			synctest.Wait()
			delivered, lastState := map[string]bool{}, AlarmOff
			for _, d := range f.got {
				if d.State != NoAlarmChange && !delivered[d.ID] {
					if d.State == lastState {
						t.Errorf("seed %d: the alarm is %s after %s", seed, d.State, lastState)
					}
					lastState = d.State
				}
				delivered[d.ID] = true
				newest[d.Kind] = max(newest[d.Kind], d.position)
			}
			for _, e := range b.events {
				// A suppressed repeat is covered by a later delivery of the same kind.
				if !delivered[e.ID] && !refused[e.ID] && (e.State != NoAlarmChange || newest[e.Kind] <= e.Position) {
					t.Errorf("seed %d: %s, number %d, was not delivered: %s", seed, e.Kind, e.Position, f.summary())
				}
			}
			if len(f.got) > 3*len(b.events) {
				t.Errorf("seed %d: %d deliveries of %d events", seed, len(f.got), len(b.events))
			}
		})
	}
}

// TestResumeOtherTargets checks that a target with a changed address inherits the undelivered
// events, that a removed target is reported, and that a new target first receives the active
// alarms.
func TestResumeOtherTargets(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var b fakeJournal
		unreachable, open := switchableSender()
		open(false)
		b.open(t, map[string]sender{"webhook-typo": unreachable, "exec-old": unreachable})
		b.write("late", AlarmOn)
		b.write("late", AlarmOff)
		b.write("long", AlarmOn)
		b.alarms = []Event{b.events[2]}
		b.cursors = b.current.NotificationCursors()
		if b.cursors[0].Position != 0 {
			t.Fatalf("%+v", b.cursors)
		}
		b.stop()
		corrected, fresh := &fakeSender{}, &fakeSender{}
		gone := b.open(t, map[string]sender{"webhook-right": corrected, "syslog-new": fresh})
		if got := corrected.summary(); got != "lateon lateoff longon" {
			t.Errorf("the target with a corrected address received %s", got)
		}
		if got := fresh.summary(); got != "longon" {
			t.Errorf("the new target received %s", got)
		}
		if fmt.Sprint(gone) != "[{fake 3}]" {
			t.Errorf("gone: %v", gone)
		}
		b.write("long", AlarmOff)
		b.alarms = nil
		if got := fresh.summary(); got != "longon longoff" {
			t.Errorf("the new target received %s", got)
		}
		b.cursors = b.current.NotificationCursors()
		b.stop()

		// A new target that stays unreachable across two agent starts still receives the active
		// alarms first.
		b.open(t, map[string]sender{"webhook-right": corrected, "syslog-new": fresh})
		b.write("other", AlarmOn)
		b.alarms = []Event{b.events[4]}
		b.cursors = b.current.NotificationCursors()
		b.stop()
		targets := map[string]sender{"webhook-right": corrected, "syslog-new": fresh, "exec-away": unreachable}
		for i := range 2 {
			b.open(t, targets)
			if i == 0 {
				b.write("later", AlarmOn)
				b.alarms = append(b.alarms, b.events[5])
			}
			b.cursors = b.current.NotificationCursors()
			b.stop()
		}
		b.open(t, targets)
		b.write("other", AlarmOff)
		b.alarms = nil
		b.write("last", NoAlarmChange)
		open(true)
		time.Sleep(time.Hour)
		if got := unreachable.summary(); got != "otheron lateron otheroff last" {
			t.Errorf("the target that was unreachable from the start received %s", got)
		}
		if h := b.current.NotificationCursors()[0]; h.New || h.Position != 8 || h.Key != "exec-away" {
			t.Errorf("then: %+v", h)
		}
	})
}

// TestResumeOfAShorterLog checks that events trimmed from the log between runs count as lost.
func TestResumeOfAShorterLog(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var b fakeJournal
		flaky, open := switchableSender()
		b.open(t, map[string]sender{"exec-a": flaky})
		b.write("early", NoAlarmChange)
		open(false)
		b.write("stands", AlarmOn)
		for i := range 5 {
			b.write(fmt.Sprint(i), NoAlarmChange)
		}
		b.cursors, b.alarms, b.trimmedTo = b.current.NotificationCursors(), b.events[1:2], 4
		b.stop()
		flaky.reset()
		open(true)
		b.open(t, map[string]sender{"exec-a": flaky})
		if got := flaky.summary(); got != "stands"+string(AlarmOn)+"-3 2 3 4" {
			t.Errorf("told %s", got)
		}
		if s := b.current.TargetStatuses()[0]; s.Lost != 3 {
			t.Errorf("%+v", s)
		}
	})
}

// TestLossesAreReportedAfterRestart checks that the next run reports a loss that no delivery had
// reported yet.
func TestLossesAreReportedAfterRestart(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var b fakeJournal
		bad := true
		f := &fakeSender{answer: func(_ int, d NotificationPayload) error {
			if bad && d.Kind == "bad" {
				return errRefused
			}
			return nil
		}}
		b.open(t, map[string]sender{"exec-a": f})
		b.write("a", NoAlarmChange)
		b.write("bad", NoAlarmChange)
		b.cursors = b.current.NotificationCursors()
		b.stop()
		b.open(t, map[string]sender{"exec-a": f})
		b.write("b", NoAlarmChange)
		if got := f.summary(); got != "a b-1" {
			t.Error(got)
		}
		if h := b.current.NotificationCursors()[0]; h.Position != 3 {
			t.Errorf("%+v", h)
		}
	})
}

// TestResumeWithAWrongClock checks that a replayed event with a future timestamp does not suppress
// new events.
func TestResumeWithAWrongClock(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		b := fakeJournal{cursors: []NotificationCursor{{Key: "exec-a", Kind: "exec"}}}
		b.events = []Event{{Kind: "again", Time: time.Now().Add(24 * time.Hour), ID: "id-1", Position: 1}}
		f := &fakeSender{}
		b.open(t, map[string]sender{"exec-a": f})
		time.Sleep(repeatWindow + time.Second)
		b.write("again", NoAlarmChange)
		if got := f.summary(); got != "again again" {
			t.Error(got)
		}
	})
}

func TestIdentity(t *testing.T) {
	c := NotifyConfig{
		{Webhook: "https://x/?token=hidden"}, {Webhook: "https://x/?token=other"}, {Exec: "/a"},
		{Syslog: true}, {Syslog: true}, {Webhook: "https://x/?token=hidden", Least: NotifySeverityAlarm},
	}
	seen := map[string]bool{}
	for i := range c {
		kind, key := c.identity(i)
		if seen[key] || strings.Contains(key, "hidden") || !strings.HasPrefix(key, kind+"-") {
			t.Errorf("%d: %s %s", i, kind, key)
		}
		seen[key] = true
	}
	if _, key := c[1:].identity(0); !seen[key] {
		t.Error("a target's identity depends on its position in the list")
	}
}
