package checkpoint

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"vmctl/vm/memory"
)

// busyUSB is a paused machine whose USB controller has posted some events. The state of another device keeps changing.
type busyUSB struct {
	Machine
	events, saves int
}

func (*busyUSB) HasHostUSB() bool                    { return true }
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
