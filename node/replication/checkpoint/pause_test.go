package checkpoint

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/vm/memory"
)

// TestDevicesAndMemoryAreCapturedConcurrently checks that device state and memory are saved in
// parallel. The test hangs if they are not.
func TestDevicesAndMemoryAreCapturedConcurrently(t *testing.T) {
	g, both := newFakeGuest(t, 1<<20, nil), make(chan struct{})
	g.onPeek = func() { <-both }
	g.devices = func(context.Context) ([]byte, error) { both <- struct{}{}; return []byte("devices"), nil }
	g.ram[5] = 1
	p, dial := g.protect(t, nil)
	stream, _, _ := dial(t.Context())
	if _, err := p.sender.Attach(t.Context(), stream); err != nil {
		t.Fatal(err)
	}
	g.checkpoint(t, p)
	g.requireReplicated(t)
}

// TestVideoRAMIsPartOfACheckpoint checks that QEMU's private memory is copied into the RAM file
// during the pause and is included in the same checkpoint. While that memory is unavailable,
// checkpoints are skipped and the link stays up.
func TestVideoRAMIsPartOfACheckpoint(t *testing.T) {
	const size, at = 1 << 20, 1<<20 - memory.PageSize
	g := newFakeGuest(t, size, func([]byte) {})
	p, dial := g.protect(t, nil)
	shown, calls := byte(0), 0
	p.config.SyncVideoRAM = func(context.Context) error {
		if calls++; calls <= 3 {
			return fmt.Errorf("%w: in this test", ErrCaptureNotReady)
		}
		if g.running.Load() {
			t.Error("video RAM was read while the guest was running")
		}
		shown++
		g.ram[at] = shown
		return nil
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var protecting sync.WaitGroup
	protecting.Go(func() {
		err := p.ReplicateOverLink(ctx, nil, dial, func() time.Duration { return time.Hour })
		if !errors.Is(err, context.Canceled) {
			t.Errorf("ReplicateOverLink returned %v, want context.Canceled", err)
		}
	})
	for p.LastCheckpoint().Sequence == 0 && t.Context().Err() == nil && !t.Failed() {
		time.Sleep(time.Millisecond)
	}
	cancel()
	protecting.Wait()
	if ram, err := os.ReadFile(g.replicaPath(t)); err != nil || shown == 0 || ram[at] != shown {
		t.Errorf("the checkpoint does not contain the last displayed screen %d (%v)", shown, err)
	}
}

// TestSkippedCheckpointCostsNoPause checks that a guest with a disk error is not charged a pause. The
// next attempt is delayed by that cost.
func TestSkippedCheckpointCostsNoPause(t *testing.T) {
	g := newFakeGuest(t, 1<<20, nil)
	g.ioError = true
	p, _ := g.protect(t, nil)
	var captured capturedState
	if err := p.pauseAndCapture(t.Context(), &captured, pauseTimeout, nil); !errors.Is(err, ErrCaptureNotReady) || captured.pause != 0 {
		t.Errorf("got %v and a pause of %v, want ErrCaptureNotReady and none", err, captured.pause)
	}
}

// TestPausedGuestIsLeftPaused checks that a checkpoint of a guest paused by the user records that
// state, does not stop or resume the guest, and does not involve the guard. A running guest is
// paused under the guard's supervision.
func TestPausedGuestIsLeftPaused(t *testing.T) {
	for _, test := range []struct {
		paused   bool
		state    string
		commands []string
	}{{false, "running", []string{"begin", "stop", "cont", "end"}}, {true, "paused", nil}} {
		g := newFakeGuest(t, 1<<20, nil)
		g.paused = test.paused
		p, dial := g.protect(t, nil)
		stream, _, _ := dial(t.Context())
		if _, err := p.sender.Attach(t.Context(), stream); err != nil {
			t.Fatal(err)
		}
		var captured capturedState
		_, err := p.captureCheckpoint(t.Context(), &captured, false)
		if err != nil || captured.RunState != test.state || !slices.Equal(g.commands, test.commands) {
			t.Errorf("a %s guest: saved as %q after %q, %v", test.state, captured.RunState, g.commands, err)
		}
	}
}

// TestFailedDeviceSaveLosesNoPages checks that a failure to save device state produces no
// checkpoint, that the guest resumes, and that its dirty pages are in the next checkpoint.
func TestFailedDeviceSaveLosesNoPages(t *testing.T) {
	const size = 8 << 20
	g := newFakeGuest(t, size, nil)
	p, dial := g.protect(t, nil)
	stream, _, _ := dial(t.Context())
	if _, err := p.sender.Attach(t.Context(), stream); err != nil {
		t.Fatal(err)
	}
	g.checkpoint(t, p)
	broken := errors.New("no state")
	g.devices = func(context.Context) ([]byte, error) { return nil, broken }
	if _, err := rand.Read(g.ram); err != nil { // incompressible
		t.Fatal(err)
	}
	if _, err := p.checkpoint(t.Context()); !errors.Is(err, broken) || !g.running.Load() {
		t.Fatalf("%v, running %v", err, g.running.Load())
	}
	g.devices = nil
	report := g.checkpoint(t, p)
	g.requireReplicated(t)
	if report.Bytes < size {
		t.Errorf("%d bytes were sent, but the guest wrote %d", report.Bytes, size)
	}
}

// busyUSB is a paused machine whose USB controller has posted some events. The state of another device keeps changing.
type busyUSB struct {
	Machine
	events, saves int
}

func (*busyUSB) HasHostUSB() bool { return true }

func (*busyUSB) DetachHostUSB(context.Context) error { return nil }

func (m *busyUSB) SaveDevices(context.Context) ([]byte, error) {
	m.saves++
	return fmt.Appendf(nil, "\x04\x00\x00\x00\x09\x110000:00:1e.0/xhci events=%d \x7e\x00\x00\x00\x09 rtc=%d", m.events, m.saves), nil
}

func TestCaptureAgreesWithTheUSBEventRing(t *testing.T) {
	const inFlight = 3
	machine, inMemory := new(busyUSB), -1
	captured := capturedState{copyMemory: func(context.Context) (memory.CopyStats, error) {
		inMemory, machine.events = machine.events, min(machine.events+1, inFlight) // a transfer completes behind the copy
		return memory.CopyStats{}, nil
	}}
	err := (&Protector{config: ProtectorConfig{Machine: machine}}).capturePaused(t.Context(), &captured)
	if err != nil || inMemory != inFlight || !strings.Contains(string(captured.DeviceState), fmt.Sprint("events=", inFlight)) {
		t.Errorf("the memory has %d events, and the device state is %q: %v", inMemory, captured.DeviceState, err)
	}
}
