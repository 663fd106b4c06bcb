package vm

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"testing"

	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

// usbDequeuePointer reads the low half of the first interrupter's dequeue pointer, or returns 0 if the firmware has yet to map it.
func usbDequeuePointer(t *testing.T, m *Machine) (pointer uint32) {
	t.Helper()
	const dequeueRegister = 0x1038
	var buses []struct {
		Devices []struct {
			Slot    int
			Regions []struct{ Address int64 }
		}
	}
	must(t, m.monitor.Execute(t.Context(), "query-pci", nil, &buses))
	for _, device := range buses[0].Devices {
		if device.Slot != slotHostUSB || device.Regions[0].Address < 0 {
			continue
		}

		var reply string
		var address uint64
		line := fmt.Sprintf("xp /1wx %d", device.Regions[0].Address+dequeueRegister)
		must(t, m.monitor.Execute(t.Context(), "human-monitor-command", map[string]string{"command-line": line}, &reply))
		_, err := fmt.Sscanf(reply, "%x: %v", &address, &pointer)
		must(t, err)
	}
	return pointer
}

// pausedAfterUnplug returns a guest that has yet to notice that its USB keyboard is gone, as at the end of a migration.
// SeaBIOS has given the keyboard a slot, and has queued a transfer for it.
func pausedAfterUnplug(t *testing.T, p Platform) (*Machine, StartRequest) {
	t.Helper()
	r := testRequest(t, func(s *specs.Spec) { s.Devices = []specs.Device{{Name: "printer", Type: hostdev.USB}} })
	m := mustStart(t, p, r)
	awaitCount(t, r.Layout, 1)
	must(t, m.replaceUSB(t.Context(), 0, usbEmpty, "keyboard", qmpObject{"driver": "usb-kbd"}))
	must(t, m.StopCPUs(t.Context()))
	lines := len(serialLines(t, r.Layout))
	must(t, m.monitor.Execute(t.Context(), "system_reset", nil, nil))
	must(t, m.ResumeCPUs(t.Context()))
	awaitTrue(t, func() error {
		if usbDequeuePointer(t, m)&xhciEventHandlerBusy == 0 || len(serialLines(t, r.Layout)) <= lines+1 {
			return errors.New("the firmware has not booted the guest with the keyboard")
		}
		return nil
	})
	must(t, m.StopCPUs(t.Context()))
	must(t, m.replaceUSB(t.Context(), 0, "keyboard", usbEmpty, qmpObject{"driver": "usb-host", "hostport": noHostPort}))
	return m, r
}

// reload moves a paused guest into a new QEMU, where it stays paused.
func reload(t *testing.T, p Platform, m *Machine, r StartRequest) (*Machine, Layout) {
	t.Helper()
	state, err := m.SaveDevices(t.Context())
	must(t, err)
	from := r.Layout
	r.Layout, r.Options = testLayout(t, r.Spec.UUID), StartOptions{Incoming: true}
	mustRun(t, "cp", "--sparse=always", from.RAMPath(), r.Layout.RAMPath())
	for _, d := range r.Spec.Disks {
		mustRun(t, "cp", from.DiskFile(d, false).Path, r.Layout.DiskFile(d, false).Path)
	}
	must(t, m.Kill(t.Context()))
	m = mustStart(t, p, r)
	must(t, m.LoadDeviceState(t.Context(), state, r.Layout.RAMPath()))
	return m, r.Layout
}

// TestUSBControllerInterruptsAfterAResume saves a controller that waits for the handler of an interrupt which no CPU has
// pending. SeaBIOS leaves it like that, because it polls for events.
func TestUSBControllerInterruptsAfterAResume(t *testing.T) {
	t.Parallel()
	p := realPlatform(t)
	m, r := pausedAfterUnplug(t, p)
	for port := range specs.USBPorts { // or their unplugs at the load would set the flag again
		must(t, m.monitor.Execute(t.Context(), "device_del", qmpObject{"id": usbDeviceID(port, usbEmpty)}, nil))
	}
	saved := usbDequeuePointer(t, m)
	if saved&xhciEventHandlerBusy == 0 {
		t.Fatalf("the controller does not wait for a handler: its dequeue pointer is %#x", saved)
	}

	m, _ = reload(t, p, m, r)
	if got, want := usbDequeuePointer(t, m), saved&^xhciEventHandlerBusy; got != want {
		t.Errorf("the dequeue pointer is %#x, want %#x; with the flag, the guest hears of no USB device again", got, want)
	}
}

// TestTransferForAFormerUSBDeviceReachesNoOther plugs a device into a port for which the resumed guest still has a transfer.
// QEMU aborts if it hands that transfer to a device that the guest has not reset.
func TestTransferForAFormerUSBDeviceReachesNoOther(t *testing.T) {
	t.Parallel()
	p := realPlatform(t)
	m, r := pausedAfterUnplug(t, p)
	m, layout := reload(t, p, m, r)
	must(t, m.replaceUSB(t.Context(), 0, usbEmpty, "tablet", qmpObject{"driver": "usb-tablet"}))
	must(t, m.ResumeCPUs(t.Context()))
	awaitTrue(t, func() error {
		if !m.hasExited() && lastCount(t, layout) == 0 {
			return errors.New("the guest does not count")
		}
		return nil
	})
	if m.hasExited() {
		log, err := os.ReadFile(layout.QEMULogPath())
		must(t, err)
		t.Errorf("QEMU has exited: %s", log)
	}
}

func FuzzIdleUSBInterrupters(f *testing.F) {
	const header, footer = "\x04\x00\x00\x00\x09\x110000:00:1e.0/xhci", "\x7e\x00\x00\x00\x09"
	f.Add([]byte(nil))
	f.Add(bytes.Repeat([]byte{0x08}, 1000))
	f.Fuzz(func(t *testing.T, section []byte) {
		state := []byte(header + string(section) + footer)
		for i, got := range withIdleUSBInterrupters(state) {
			if got != state[i] && got != state[i]&^xhciEventHandlerBusy {
				t.Fatalf("byte %d has changed from %#x to %#x", i, state[i], got)
			}
		}
	})
}
