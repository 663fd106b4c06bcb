package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/vm/hostdev"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// FindDevice returns this host's hardware for a guest's device, without opening it.
func (p Platform) FindDevice(guestUUID string, d specs.Device) (hostdev.Device, error) {
	if p.LocateDevice == nil {
		return hostdev.Device{}, errors.New("no devices are mapped")
	}
	location, err := p.LocateDevice(guestUUID, d.Name)
	if err != nil {
		return hostdev.Device{}, err
	}
	if location.Type != d.Type {
		return hostdev.Device{}, fmt.Errorf("it is mapped to %v, but the guest has a %s port for it", location, d.Type)
	}
	return p.HostDevices.Find(location)
}

// bindCards prepares the guest's PCI cards for QEMU. The slot of an unusable optional card stays empty.
func (p Platform) bindCards(ctx context.Context, s specs.Spec) (map[string]hostdev.Device, error) {
	cards := map[string]hostdev.Device{}
	for _, d := range s.DevicesOfType(hostdev.PCI) {
		card, err := p.FindDevice(s.UUID, d)
		if err == nil {
			err = p.HostDevices.BindVFIO(ctx, card)
		}
		switch {
		case err == nil:
			cards[d.Name] = card
		case d.Required:
			return nil, fmt.Errorf("%w: device %s: %w", ErrMissingPrerequisite, d.Name, err)
		default:
			p.Log.Warn("the guest starts without an optional PCI card", "vm", s.Name, "device", d.Name, "reason", err)
		}
	}
	return cards, nil
}

const (
	usbController = "hostusb"
	noHostPort    = "none" // a filter of usb-host that matches no device

	// The ID of a port's QEMU device ends in its content, so that a restarted agent knows what is attached.
	usbEmpty = "empty" // a placeholder
)

func serialChardevID(port int) string { return fmt.Sprint("com", port+2) }

func usbDeviceID(port int, content string) string { return fmt.Sprintf("hostusb%d-%s", port, content) }

// usbContent names a USB device by the bus and device numbers of its node.
func usbContent(node string) string {
	return filepath.Base(filepath.Dir(node)) + "." + filepath.Base(node)
}

// errNotRunning postpones an attachment. QEMU 7.2 closes no passed descriptor while the guest is paused.
var errNotRunning = errors.New("the guest is not running")

// DeviceAttacher connects the serial and USB ports of a running guest to this host's devices. The agent opens
// each device and passes the descriptor, so QEMU's sandbox needs no access to /dev or the network. One
// goroutine owns a DeviceAttacher.
type DeviceAttacher struct {
	machine     *Machine
	serial      map[int]attachedSerial // by port; a port without an entry may have a previous agent's device
	usbFailures map[string]usbFailure  // by device node
}

// usbFailure spaces out the attempts to attach a device, because QEMU leaks a descriptor in each failed one.
type usbFailure struct {
	err     error
	at      time.Time
	backoff time.Duration
}

type attachedSerial struct {
	path string
	file *os.File // shared with QEMU; nil for an empty port
}

// NewDeviceAttacher returns the attacher of a machine. The caller must close it.
func NewDeviceAttacher(m *Machine) *DeviceAttacher {
	return &DeviceAttacher{machine: m, serial: map[int]attachedSerial{}, usbFailures: map[string]usbFailure{}}
}

// Close closes the agent's descriptors. The guest keeps its devices.
func (a *DeviceAttacher) Close() {
	for _, port := range a.serial {
		port.file.Close()
	}
}

// ReleaseSerialServers disconnects from the serial servers without QEMU's help. Most accept only one client,
// so a frozen guest would lock out its successor on the peer.
func (a *DeviceAttacher) ReleaseSerialServers(ctx context.Context, spec specs.Spec) {
	for port, d := range spec.DevicesOfType(hostdev.Serial) {
		if _, known := a.serial[port]; !known {
			if found, err := a.machine.findDevice(d); err == nil && found.Location.TCP {
				a.adoptSerial(ctx, port, found)
			}
		}
		hostdev.Disconnect(a.serial[port].file)
	}
}

// adoptSerial takes over the device that a previous agent has attached. Attaching it again would drop output.
func (a *DeviceAttacher) adoptSerial(ctx context.Context, port int, found hostdev.Device) {
	if file := found.Adopt(ctx, a.machine.guard.QEMUPID()); file != nil {
		a.serial[port] = attachedSerial{found.Paths[0], file}
	}
}

// hasSerialDevice reports whether a serial port has a backend other than its placeholder.
func (m *Machine) hasSerialDevice(ctx context.Context, port int) bool {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	var backend string
	err := m.monitor.Execute(ctx, "qom-get", qmpObject{"path": "/chardevs/" + serialChardevID(port), "property": "type"}, &backend)
	return err == nil && backend != "chardev-file"
}

// Reconcile attaches the devices of spec that this host has, and detaches all others. It returns an entry
// for each device: nil if it is attached, or else the reason. It returns no entries if the guest is paused
// and a change is due.
func (a *DeviceAttacher) Reconcile(ctx context.Context, spec specs.Spec) map[string]error {
	results := map[string]error{}
	// Serial ports come first, because a placeholder discards output.
	for port, d := range spec.DevicesOfType(hostdev.Serial) {
		results[d.Name] = a.reconcileSerial(ctx, port, d)
	}
	a.reconcileUSB(ctx, spec.DevicesOfType(hostdev.USB), results)
	for _, d := range spec.DevicesOfType(hostdev.PCI) {
		results[d.Name] = a.checkCard(d)
	}
	for _, err := range results {
		if errors.Is(err, errNotRunning) {
			return nil
		}
	}
	delete(results, "")
	return results
}

// HasDetachedAll reports whether it is certain that no serial or USB port has a device.
func (a *DeviceAttacher) HasDetachedAll(ctx context.Context, spec specs.Spec) bool {
	for port := range spec.DevicesOfType(hostdev.Serial) {
		if current, known := a.serial[port]; !known || current.file != nil {
			return false
		}
	}
	if !spec.HasDevice(hostdev.USB) {
		return true
	}
	contents, err := a.machine.usbPortContents(ctx)
	return err == nil && !slices.ContainsFunc(contents[:], func(content string) bool { return content != usbEmpty })
}

func (m *Machine) findDevice(d specs.Device) (hostdev.Device, error) {
	return m.platform.FindDevice(m.spec.Load().UUID, d)
}

func (a *DeviceAttacher) checkCard(d specs.Device) error {
	if slices.ContainsFunc(a.machine.guard.LaunchConfig().Argv, func(arg string) bool { return strings.Contains(arg, ",bus=card-"+d.Name+",") }) {
		return nil
	}
	if _, err := a.machine.findDevice(d); err != nil {
		return err
	}
	return errors.New("the card was not usable when the guest started; stop and start the guest")
}

// betweenCheckpoints runs f while the guest runs and cannot be captured.
func (a *DeviceAttacher) betweenCheckpoints(ctx context.Context, f func(context.Context) error) error {
	return a.machine.WithRunStateLock(ctx, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), commandTimeout)
		defer cancel()
		if state, err := a.machine.queryRunState(ctx); err != nil || state != StateRunning {
			return errors.Join(errNotRunning, err)
		}
		return f(ctx)
	})
}

func (a *DeviceAttacher) reconcileSerial(ctx context.Context, port int, d specs.Device) error {
	found, problem := a.machine.findDevice(d)
	if _, known := a.serial[port]; !known && problem == nil && a.machine.hasSerialDevice(ctx, port) {
		a.adoptSerial(ctx, port, found)
	}
	current, known := a.serial[port]
	if problem == nil && current.path == found.Paths[0] && !hostdev.HasHungUp(current.file) {
		return nil
	}
	if problem != nil && known && current.file == nil {
		return problem
	}
	change := func(ctx context.Context, backend string, data qmpObject) error {
		args := qmpObject{"id": serialChardevID(port), "backend": qmpObject{"type": backend, "data": data}}
		return a.machine.monitor.Execute(ctx, "chardev-change", args, nil)
	}
	// This step also keeps the device closed while the guest is paused.
	err := a.betweenCheckpoints(ctx, func(ctx context.Context) error {
		if known && current.file == nil {
			return nil
		}
		return change(ctx, "file", qmpObject{"out": os.DevNull})
	})
	if err != nil {
		return err
	}
	current.file.Close()
	if a.serial[port] = (attachedSerial{}); problem != nil {
		return problem
	}
	file, err := found.Open(ctx)
	defer func() { file.Close() }()
	if err == nil && !found.Location.TCP {
		err = hostdev.LockSerial(file)
	}
	if err != nil {
		return err
	}
	err = a.betweenCheckpoints(ctx, func(ctx context.Context) error {
		delete(a.serial, port) // after a timeout, the port's state is unknown
		if !found.Location.TCP {
			return qmp.WithFile(ctx, a.machine.monitor, file, func(path string) error { return change(ctx, "serial", qmpObject{"device": path}) })
		}
		if err := a.machine.monitor.ExecuteWithFile(ctx, "getfd", qmpObject{"fdname": "serial-server"}, nil, file); err != nil {
			return err
		}
		return change(ctx, "socket", qmpObject{"server": false, "addr": qmpObject{"type": "fd", "data": qmpObject{"str": "serial-server"}}})
	})
	if err == nil {
		a.serial[port], file = attachedSerial{found.Paths[0], file}, nil
	}
	return err
}

func (a *DeviceAttacher) reconcileUSB(ctx context.Context, devices []specs.Device, results map[string]error) {
	if len(devices) == 0 {
		return
	}
	m := a.machine
	contents, err := m.usbPortContents(ctx)
	if err != nil {
		results[""] = errors.Join(errNotRunning, err)
		return
	}
	// A device stays in its port when the list changes, or when an identical one is plugged in.
	var occupied [specs.USBPorts]bool
	missing := map[string]hostdev.Device{}
	for _, d := range devices {
		found, problem := m.findDevice(d)
		port := slices.IndexFunc(contents[:], func(content string) bool {
			return slices.ContainsFunc(found.Paths, func(node string) bool { return usbContent(node) == content })
		})
		if results[d.Name] = problem; port >= 0 && m.isUSBAttached(ctx, usbDeviceID(port, contents[port])) {
			occupied[port], results[d.Name] = true, nil
		} else if problem == nil {
			missing[d.Name] = found
		}
	}
	for port, content := range contents {
		if occupied[port] || content == usbEmpty {
			continue
		}
		if err := a.betweenCheckpoints(ctx, func(ctx context.Context) error { return m.emptyUSBPort(ctx, port, content) }); err != nil {
			occupied[port], results[""] = true, err
		}
	}
	for port, d := range devices {
		found, isMissing := missing[d.Name]
		if !isMissing {
			continue
		}
		if occupied[port] {
			port = slices.Index(occupied[:], false)
		}
		if port < 0 {
			results[d.Name] = fmt.Errorf("no USB port is free: %w", results[""])
			continue
		}
		occupied[port], results[d.Name] = true, a.attachUSB(ctx, port, found)
	}
}

func (a *DeviceAttacher) attachUSB(ctx context.Context, port int, found hostdev.Device) error {
	last := a.usbFailures[found.Paths[0]]
	if time.Since(last.at) < last.backoff {
		return last.err
	}
	file, err := found.Open(ctx)
	if err != nil {
		return err
	}
	defer file.Close()
	if err := hostdev.Lock(file); err != nil {
		return err
	}
	return a.betweenCheckpoints(ctx, func(ctx context.Context) error {
		err := qmp.WithFile(ctx, a.machine.monitor, file, func(path string) error {
			return a.machine.replaceUSB(ctx, port, usbEmpty, usbContent(found.Paths[0]), qmpObject{"driver": "usb-host", "hostdevice": path})
		})
		if delete(a.usbFailures, found.Paths[0]); err != nil {
			hostdev.Unlock(file)
			a.usbFailures[found.Paths[0]] = usbFailure{err, time.Now(), max(time.Second, 2*last.backoff)}
		}
		return err
	})
}

// usbPortContents returns the content of each port, or "" for a port without a QEMU device.
func (m *Machine) usbPortContents(ctx context.Context) (contents [specs.USBPorts]string, err error) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	var devices []struct{ Name string }
	err = m.monitor.Execute(ctx, "qom-list", qmpObject{"path": "/machine/peripheral"}, &devices)
	for _, d := range devices {
		for port := range contents {
			if content, ok := strings.CutPrefix(d.Name, usbDeviceID(port, "")); ok {
				contents[port] = content
			}
		}
	}
	return contents, err
}

// isUSBAttached returns false if QEMU has given a device up, as it does after a failed reset.
func (m *Machine) isUSBAttached(ctx context.Context, id string) (attached bool) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	return m.monitor.Execute(ctx, "qom-get", qmpObject{"path": "/machine/peripheral/" + id, "property": "attached"}, &attached) != nil || attached
}

func (m *Machine) emptyUSBPort(ctx context.Context, port int, content string) error {
	return m.replaceUSB(ctx, port, content, usbEmpty, qmpObject{"driver": "usb-host", "hostport": noHostPort})
}

// disconnectSuperSpeed clears the USB 3 half of a port after a load, which unplugs only the USB 2 half. It takes the removal of
// a USB 3 device, for which a storage device without disks stands in. The guest must not have run yet.
func (m *Machine) disconnectSuperSpeed(ctx context.Context, port int) error {
	const standIn = "standin"
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	if err := m.replaceUSB(ctx, port, usbEmpty, standIn, qmpObject{"driver": "usb-bot"}); err != nil {
		return err
	}

	attach := qmpObject{"path": "/machine/peripheral/" + usbDeviceID(port, standIn), "property": "attached", "value": true}
	err := m.monitor.Execute(ctx, "qom-set", attach, nil)
	return errors.Join(err, m.emptyUSBPort(ctx, port, standIn))
}

// replaceUSB exchanges the QEMU device in a port. A USB unplug is synchronous and needs no help from the guest.
func (m *Machine) replaceUSB(ctx context.Context, port int, oldContent, newContent string, device qmpObject) error {
	if oldContent != "" {
		if err := m.monitor.Execute(ctx, "device_del", qmpObject{"id": usbDeviceID(port, oldContent)}, nil); err != nil {
			return err
		}
	}
	device["id"], device["bus"], device["port"] = usbDeviceID(port, newContent), usbController+".0", fmt.Sprint(port+1)
	return m.monitor.Execute(ctx, "device_add", device, nil)
}

// HasHostUSB reports whether host USB devices may write to the guest's memory while it is paused.
func (m *Machine) HasHostUSB() bool { return m.Spec().HasDevice(hostdev.USB) }

// DetachHostUSB unplugs all host USB devices. The caller must hold the run state lock. The DeviceAttacher
// plugs them in again if the guest keeps running here.
func (m *Machine) DetachHostUSB(ctx context.Context) error {
	contents, err := m.usbPortContents(ctx)
	for port, content := range contents {
		if err == nil && content != usbEmpty {
			err = m.emptyUSBPort(ctx, port, content)
		}
	}
	return err
}
