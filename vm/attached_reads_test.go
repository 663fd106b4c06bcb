package vm

import (
	"context"
	"encoding/json"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
	"vmctl/vm/qmp"
)

func TestErrorOfABorrowedDeviceIsNoDiskError(t *testing.T) {
	for _, device := range []string{`"node-name":"stored1-node"`, `"node-name":"stored4-node"`, `"device":"medium0"`} {
		var tracker runStateTracker
		kind := tracker.Apply("BLOCK_IO_ERROR", json.RawMessage(`{"action":"report","reason":"Input/output error",`+device+`}`))
		if kind != "" || tracker.Evidence.DiskError {
			t.Errorf("%s: the event is %q, and the guest's disks are distrusted: %v", device, kind, tracker.Evidence.DiskError)
		}
	}
}

// drainingMonitor answers unless QEMU is in a drain.
type drainingMonitor struct {
	Monitor
	isDraining bool
}

func (m drainingMonitor) Execute(ctx context.Context, _ string, _, _ any) error {
	if m.isDraining {
		<-ctx.Done()
	}
	return ctx.Err()
}

// beginAttachedRead returns the reply to a read whose source answers after a delay.
func beginAttachedRead(t *testing.T, m *Machine, delay time.Duration) <-chan error {
	fetched := make(chan struct{})
	time.AfterFunc(delay, func() { close(fetched) })
	reply := make(chan error, 1)
	go func() { reply <- m.AwaitAttachedRead(t.Context(), fetched) }()
	synctest.Wait()
	return reply
}

func TestDrainEndsAHangingRead(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		began := time.Now()
		err := <-beginAttachedRead(t, &Machine{monitor: drainingMonitor{isDraining: true}}, time.Hour)
		if !errors.Is(err, ErrReadBlocksGuest) || time.Since(began) > time.Second {
			t.Errorf("the guest stands still for %v, and the read ends with %v", time.Since(began), err)
		}
	})
}

func TestSlowReadIsAnsweredInThePause(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		m := &Machine{monitor: drainingMonitor{}}
		slow := beginAttachedRead(t, m, time.Second)
		hanging := beginAttachedRead(t, m, time.Hour)
		m.SettleAttachedReads(t.Context(), 5*time.Second)
		synctest.Wait()
		if len(slow) != 0 || !errors.Is(<-hanging, ErrReadBlocksGuest) {
			t.Fatal("before the pause, the slow read must have no reply, and the hanging one an error")
		}

		(&watcher{machine: m}).handle(qmp.Event{Name: "STOP"})
		synctest.Wait()
		if len(slow) != 1 || <-slow != nil {
			t.Error("the pause waits for the slow read, or fails it")
		}
	})
}

func TestReadIsAnsweredIfThePauseDoesNotCome(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		m := &Machine{monitor: drainingMonitor{}}
		reply := beginAttachedRead(t, m, time.Second)
		m.SettleAttachedReads(t.Context(), time.Minute)
		time.Sleep(replyHoldTime)
		synctest.Wait()
		if len(reply) != 1 || <-reply != nil {
			t.Error("the guest has not got its data")
		}
	})
}

func TestReadIsAnsweredIfTheDrainPrecedesTheStopEvent(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		m := &Machine{monitor: drainingMonitor{isDraining: true}}
		reply := beginAttachedRead(t, m, time.Millisecond)
		m.SettleAttachedReads(t.Context(), time.Minute)

		began := time.Now()
		go func() { _ = m.StopCPUs(t.Context()) }()
		err := <-reply
		if err != nil || time.Since(began) > 10*time.Millisecond {
			t.Errorf("the guest stands still for %v, and the read ends with %v", time.Since(began), err)
		}
	})
}
