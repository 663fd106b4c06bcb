package vm

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"

	"vmctl/vm/hostdev"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// usbDequeuePointer reads the low half of the first interrupter's dequeue pointer.
func usbDequeuePointer(t *testing.T, m *Machine) uint32 {
	t.Helper()
	return usbRegister(t, m, 0x1038)
}

// usbRegister reads a register of the controller for host USB devices, or returns 0 if the firmware has yet to map it.
func usbRegister(t *testing.T, m *Machine, offset int64) (value uint32) {
	t.Helper()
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
		line := fmt.Sprintf("xp /1wx %d", device.Regions[0].Address+offset)
		must(t, m.monitor.Execute(t.Context(), "human-monitor-command", map[string]string{"command-line": line}, &reply))
		_, err := fmt.Sscanf(reply, "%x: %v", &address, &value)
		must(t, err)
	}
	return value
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

// handOver saves and kills a paused guest, and starts a new QEMU that waits for the state.
func handOver(t *testing.T, p Platform, m *Machine, r StartRequest) (next *Machine, _ Layout, state []byte) {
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
	return mustStart(t, p, r), r.Layout, state
}

// TestUSBControllerInterruptsAfterAResume saves a controller that waits for the handler of an interrupt which no CPU has
// pending. SeaBIOS leaves it like that, because it polls for events.
func TestUSBControllerInterruptsAfterAResume(t *testing.T) {
	t.Parallel()
	p := realPlatform(t)
	m, r := pausedAfterUnplug(t, p)
	saved := usbDequeuePointer(t, m)
	if saved&xhciEventHandlerBusy == 0 {
		t.Fatalf("the controller does not wait for a handler: its dequeue pointer is %#x", saved)
	}

	// Machine.LoadDeviceState also detaches the USB devices. Their Port Status Change Events would set Event Handler Busy again.
	m, _, state := handOver(t, p, m, r)
	state, _, err := m.acceptState(t.Context(), state)
	must(t, err)
	must(t, qmp.LoadDeviceState(t.Context(), m.monitor, bytes.NewReader(state)))
	if got, want := usbDequeuePointer(t, m), saved&^xhciEventHandlerBusy; got != want {
		t.Errorf("the dequeue pointer is %#x, want %#x; with the flag, the guest hears of no USB device again", got, want)
	}
}

// TestTransferForAFormerUSBDeviceReachesNoOther plugs a device into a port for which the resumed guest still has a transfer.
// QEMU aborts if it hands that transfer to a device that the guest has not reset.
func TestTransferForAFormerUSBDeviceReachesNoOther(t *testing.T) {
	t.Parallel()
	for name, hasPlaceholder := range map[string]bool{"saved with a placeholder": true, "saved in the middle of an exchange": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := realPlatform(t)
			m, r := pausedAfterUnplug(t, p)
			if !hasPlaceholder {
				must(t, m.monitor.Execute(t.Context(), "device_del", qmpObject{"id": usbDeviceID(0, usbEmpty)}, nil))
			}
			m, layout, state := handOver(t, p, m, r)
			must(t, m.LoadDeviceState(t.Context(), state, layout.RAMPath()))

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
		})
	}
}

func TestLoadDisconnectsTheFormerHostsUSBDevices(t *testing.T) {
	t.Parallel()
	const firstPortStatus, portSize, connected = 0x440, 0x10, 1
	connectedHalves := func(m *Machine) (halves []int) {
		for half := range 2 * specs.USBPorts {
			if usbRegister(t, m, int64(firstPortStatus+half*portSize))&connected != 0 {
				halves = append(halves, half)
			}
		}
		return halves
	}
	p := realPlatform(t)
	m, r := pausedAfterUnplug(t, p)
	must(t, m.replaceUSB(t.Context(), 1, usbEmpty, "usb2", qmpObject{"driver": "usb-kbd"}))
	must(t, m.replaceUSB(t.Context(), 2, usbEmpty, "usb3", qmpObject{"driver": "usb-bot"}))
	attach := qmpObject{"path": "/machine/peripheral/" + usbDeviceID(2, "usb3"), "property": "attached", "value": true}
	must(t, m.monitor.Execute(t.Context(), "qom-set", attach, nil))
	if got, want := connectedHalves(m), []int{2, specs.USBPorts + 1}; !slices.Equal(got, want) {
		t.Fatalf("the halves %v are connected before the save, want %v", got, want)
	}

	// These devices play the host's, whose sections the load replaces.
	m, layout, state := handOver(t, p, m, r)
	state = withoutSection(state, "0000:00:1e.0/2/usb-kbd")
	state = withoutSection(state, "0000:00:1e.0/3/usb-storage")
	must(t, m.LoadDeviceState(t.Context(), state, layout.RAMPath()))
	if got := connectedHalves(m); len(got) != 0 {
		t.Errorf("the halves %v are still connected", got)
	}
	contents, err := m.usbPortContents(t.Context())
	must(t, err)
	if got := slices.Compact(contents[:]); !slices.Equal(got, []string{usbEmpty}) {
		t.Errorf("the ports hold %q, want only placeholders", got)
	}
}

// TestUSBUnplugsFollowEveryOtherSection has the order of a guest whose vCPU was plugged in after its USB device.
func TestUSBUnplugsFollowEveryOtherSection(t *testing.T) {
	var state []byte
	for _, name := range []string{"0000:00:1e.0/xhci", "0000:00:1e.0/1/usb-host", "apic"} {
		state = appendSectionHeader(state, name, 1)
		state = appendSectionFooter(state)
	}
	state = append(state, streamEnd)

	before, after, _ := bytes.Cut(withUSBUnplugsAtLoad(state), []byte("apic"))
	early := bytes.Count(before, []byte("usb-host"))
	late := bytes.Count(after, []byte("usb-host"))
	if early != 0 || late != specs.USBPorts {
		t.Errorf("%d unplugs precede the APIC and %d follow it, want 0 and %d", early, late, specs.USBPorts)
	}
}

func FuzzUSBSections(f *testing.F) {
	const header, footer = "\x04\x00\x00\x00\x09\x110000:00:1e.0/xhci", "\x7e\x00\x00\x00\x09"
	f.Add([]byte("\x170000:00:1e.0/1/usb-host"))
	f.Add(bytes.Repeat([]byte{0x11}, 1100))
	f.Fuzz(func(t *testing.T, section []byte) {
		state := []byte(header + string(section) + footer + "\x00")
		saved := bytes.Clone(state)
		if ports := superSpeedUSBPorts(state); len(ports) > specs.USBPorts {
			t.Errorf("the ports with USB 3 devices are %v", ports)
		}
		if got := withUSBUnplugsAtLoad(state); got[len(got)-1] != streamEnd || !bytes.Equal(state, saved) {
			t.Errorf("%x became %x, and is now %x", saved, got, state)
		}
	})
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
