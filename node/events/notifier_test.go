package events

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
)

var discardLog = slog.New(slog.DiscardHandler)

// fakeSender is a sender with scripted results that records the deliveries it accepts.
type fakeSender struct {
	answer func(attempt int, d NotificationPayload) error // nil accepts every delivery
	hang   bool

	mu       sync.Mutex
	attempts int
	times    []time.Time
	got      []NotificationPayload
}

func (f *fakeSender) name() string { return "fake" }

func (f *fakeSender) send(ctx context.Context, d NotificationPayload) error {
	if f.hang {
		<-ctx.Done()
		return ctx.Err()
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.attempts++
	f.times = append(f.times, time.Now())
	if f.answer != nil {
		if err := f.answer(f.attempts, d); err != nil {
			return err
		}
	}
	f.got = append(f.got, d)
	return nil
}

// summary returns the accepted deliveries as one line. Each is written as guest, "/", kind, alarm
// state, "*" and the repeat count, "-" and the drop count. Empty parts are omitted.
func (f *fakeSender) summary() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	var words []string
	for _, d := range f.got {
		word := d.Kind + string(d.State)
		if d.VM != "" {
			word = d.VM + "/" + word
		}
		if d.Repeated > 0 {
			word += fmt.Sprintf("*%d", d.Repeated)
		}
		if d.Dropped > 0 {
			word += fmt.Sprintf("-%d", d.Dropped)
		}
		words = append(words, word)
	}
	return strings.Join(words, " ")
}

func (f *fakeSender) reset() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.got = nil
}

func (n *Notifier) windows() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return len(n.repeats.seen)
}

// startNotifier runs a notifier until the test ends. It must be called in a synctest bubble.
func startNotifier(t *testing.T, senders ...sender) *Notifier {
	ctx, cancel := context.WithCancel(t.Context())
	n := newNotifierWithSenders(senders, discardLog)
	var running sync.WaitGroup
	running.Go(func() { n.Run(ctx) })
	t.Cleanup(func() { cancel(); running.Wait() })
	return n
}

func TestRepeats(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		f := &fakeSender{}
		n := startNotifier(t, f)
		notify := func(kind, vm, message string, state AlarmState) {
			n.Notify(Event{Kind: kind, VM: vm, Message: message, State: state})
			synctest.Wait()
		}
		notify("crash", "a", "1", NoAlarmChange)
		notify("crash", "b", "1", NoAlarmChange)
		notify("crash", "a", "2", NoAlarmChange)
		notify("crash", "a", "3", NoAlarmChange)
		if got := f.summary(); got != "a/crash b/crash" {
			t.Fatalf("within the window: %s", got)
		}
		time.Sleep(repeatWindow + time.Second)
		synctest.Wait()
		if got := f.summary(); got != "a/crash b/crash a/crash*1" || f.got[2].Message != "3" {
			t.Fatalf("after the window: %s, %+v", got, f.got[2])
		}
		notify("crash", "a", "4", NoAlarmChange)
		if got := f.summary(); got != "a/crash b/crash a/crash*1" {
			t.Fatalf("in the window that the summary starts: %s", got)
		}
		time.Sleep(3 * repeatWindow)
		f.reset()
		notify("crash", "a", "5", NoAlarmChange)
		if got := f.summary(); got != "a/crash" {
			t.Fatalf("long after: %s", got)
		}
		// Every change of an alarm's state is sent, but a repeated state is suppressed.
		f.reset()
		for _, state := range []AlarmState{AlarmOn, AlarmOn, AlarmOff, AlarmOn, AlarmOff, AlarmOff, AlarmOff} {
			notify("lost", "", "peer", state)
		}
		if got := f.summary(); got != "loston lostoff*1 loston lostoff" {
			t.Fatalf("an alarm: %s", got)
		}
		time.Sleep(repeatWindow + time.Second)
		synctest.Wait()
		if got := f.summary(); got != "loston lostoff*1 loston lostoff lostoff*1" {
			t.Errorf("after the alarm's window: %s", got)
		}
		if n.windows() != 1 { // sending the summary of the repeats started one new suppression period
			t.Errorf("%d windows", n.windows())
		}
		time.Sleep(2 * repeatWindow)
		synctest.Wait()
		if n.windows() != 0 {
			t.Errorf("%d suppression windows remain", n.windows())
		}
	})
}

func TestBackOff(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		f := &fakeSender{answer: func(attempt int, _ NotificationPayload) error {
			switch {
			case attempt == 10:
				return retryAfterError{errors.New("busy"), 200 * time.Second}
			case attempt <= 11:
				return errors.New("away")
			}
			return nil
		}}
		other := &fakeSender{}
		n := startNotifier(t, f, other)
		n.Notify(Event{Kind: "lost", State: AlarmOn})
		n.Notify(Event{Kind: "lost", State: AlarmOff})
		synctest.Wait()
		if other.summary() != "loston lostoff" {
			t.Errorf("one target blocks another: %s", other.summary())
		}
		time.Sleep(time.Hour)
		if got := f.summary(); got != "loston lostoff" || f.attempts != 13 {
			t.Fatalf("%s after %d attempts", got, f.attempts)
		}
		if f.got[0].ID == f.got[1].ID || f.got[0].ID != other.got[0].ID {
			t.Errorf("ids %s %s %s", f.got[0].ID, f.got[1].ID, other.got[0].ID)
		}
		pause := minBackoff
		for i := 1; i < 12; i++ {
			least, most := pause/2, pause
			if i == 10 {
				least, most = 200*time.Second, 200*time.Second
			}
			if waited := f.times[i].Sub(f.times[i-1]); waited < least || waited > most {
				t.Errorf("backoff %d: %v, want %v to %v", i, waited, least, most)
			}
			pause = min(2*pause, maxBackoff)
		}
	})
}

func TestRefused(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		f := &fakeSender{answer: func(_ int, d NotificationPayload) error {
			if d.Kind == "bad" {
				return fmt.Errorf("%w: 400", errRefused)
			}
			return nil
		}}
		n := startNotifier(t, f)
		for _, kind := range []string{"a", "bad", "b", "c"} {
			n.Notify(Event{Kind: kind})
		}
		synctest.Wait()
		if got := f.summary(); got != "a b-1 c" {
			t.Error(got)
		}
	})
}

// TestOverflow checks what a target receives after an outage that overflows its queue. The target
// must learn how many events it lost, and must still receive both the raising and the clearing of
// an alarm.
func TestOverflow(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		down := true
		f := &fakeSender{answer: func(int, NotificationPayload) error {
			if down {
				return errors.New("away")
			}
			return nil
		}}
		n := startNotifier(t, f)
		n.Notify(Event{Kind: "first"})
		synctest.Wait() // "first" is now in flight and must not be dropped
		n.Notify(Event{Kind: "lost", State: AlarmOn})
		for i := range 2 * maxQueued {
			n.Notify(Event{Kind: fmt.Sprint(i)})
		}
		n.Notify(Event{Kind: "lost", State: AlarmOff})
		f.mu.Lock()
		down = false
		f.mu.Unlock()
		time.Sleep(time.Hour)
		words := strings.Fields(f.summary())
		lost := 2*maxQueued + 3 - maxQueued
		if len(words) != maxQueued || words[0] != "first" || words[1] != fmt.Sprintf("loston-%d", lost) || words[len(words)-1] != "lostoff" {
			t.Errorf("%d: %v ... %v", len(words), words[:3], words[len(words)-2:])
		}
		total := len(f.got)
		for _, d := range f.got {
			total += d.Dropped
		}
		if total != 2*maxQueued+3 {
			t.Errorf("%d events were delivered or reported as dropped", total)
		}
	})
}

// TestAlarmsInAFullQueue checks that, whatever is dropped, the delivered states of an alarm
// alternate and the last one is the true state.
func TestAlarmsInAFullQueue(t *testing.T) {
	for seed := range uint64(4) {
		random := rand.New(rand.NewPCG(seed, 1))
		var q queue
		received, truth := map[string]AlarmState{}, map[string]AlarmState{}
		sent, got, dropped := 0, 0, 0
		take := func() {
			d, ok := q.take()
			if !ok {
				return
			}
			if d.State == received[d.Kind] || d.State == AlarmOff && received[d.Kind] == NoAlarmChange {
				t.Fatalf("seed %d: %s was notified as %q after %q", seed, d.Kind, d.State, received[d.Kind])
			}
			received[d.Kind] = d.State
			q.done(d, false)
			got++
			dropped += d.Dropped
		}
		for range 6 * maxQueued {
			kind := fmt.Sprint(random.IntN(700))
			if truth[kind] = map[AlarmState]AlarmState{NoAlarmChange: AlarmOn, AlarmOn: AlarmOff, AlarmOff: AlarmOn}[truth[kind]]; random.IntN(10) == 0 {
				take()
			}
			q.add(NotificationPayload{Kind: kind, State: truth[kind]})
			sent++
			if len(q.items) > 2*700 {
				t.Fatalf("seed %d: %d are queued", seed, len(q.items))
			}
		}
		for len(q.items) > 0 {
			take()
		}
		for kind, state := range truth {
			if received[kind] != state && !(received[kind] == NoAlarmChange && state == AlarmOff) {
				t.Errorf("seed %d: %s is %q, but was notified as %q", seed, kind, state, received[kind])
			}
		}
		if dropped+q.dropped+got != sent || q.dropped+dropped == 0 {
			t.Errorf("seed %d: %d sent, %d received, %d dropped", seed, sent, got, dropped+q.dropped)
		}
	}
}

// TestNeverBlocks checks that Notify never waits for a target, and that Run returns on cancellation
// even if targets hang.
func TestNeverBlocks(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		failing := &fakeSender{answer: func(int, NotificationPayload) error { return errors.New("away") }}
		n := newNotifierWithSenders([]sender{&fakeSender{hang: true}, failing}, discardLog)
		began := time.Now()
		for i := range 10000 {
			n.Notify(Event{Kind: fmt.Sprint(i)})
		}
		var running sync.WaitGroup
		running.Go(func() { n.Run(ctx) })
		synctest.Wait()
		n.Notify(Event{Kind: "last"})
		cancel()
		running.Wait()
		n.Notify(Event{Kind: "after"})
		if took := time.Since(began); took != 0 {
			t.Errorf("took %v", took)
		}
	})
}

func TestEventSanitized(t *testing.T) {
	e := Event{Kind: "a\nb", VM: strings.Repeat("ü", 300), Message: "one\ntwo\x00\x1b[31m\xff" + strings.Repeat("x", 5000)}.sanitized()
	if e.Kind != "a b" || len(e.VM) > maxFieldBytes+3 || !strings.HasPrefix(e.Message, "one\ntwo  [31m?x") || len(e.Message) > maxDeliveryMessage+3 {
		t.Errorf("%+v", e)
	}
}
