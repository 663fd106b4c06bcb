package vm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/vm/guard"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// ErrUnplugTimeout means that the guest did not release a device or memory in time.
var ErrUnplugTimeout = errors.New("the guest did not release it")

// unplugTimeout is how long the guest has to release a device or memory.
const unplugTimeout = 20 * time.Second

// Hotplugger adds devices to and removes devices from a running machine. DiskLayout and UseReplicaDisks
// locate the disk files. No checkpoint may be taken during a change.
type Hotplugger struct {
	*Machine
	DiskLayout      Layout
	UseReplicaDisks bool
}

func (m Hotplugger) runCommand(ctx context.Context, command string, args hotplugArgs) error {
	return m.Monitor().Execute(ctx, command, args, nil)
}

// devices returns the disks, NICs and vCPUs of s as QMP arguments. NICs use vhost-net only if the
// running QEMU can open it.
func (m Hotplugger) devices(s specs.Spec) []hotplugDevice {
	return hotplugDevices(s, m.DiskLayout, StartOptions{UseReplicaDisks: m.UseReplicaDisks, NoVhost: !m.CanOpenVhost()})
}

// existingNames returns the set of device IDs and block node names in QEMU.
func (m Hotplugger) existingNames(ctx context.Context) (map[any]bool, error) {
	var devices, nodes []hotplugArgs
	err := errors.Join(m.Monitor().Execute(ctx, "qom-list", hotplugArgs{"path": "/machine/peripheral"}, &devices),
		m.Monitor().Execute(ctx, "query-named-block-nodes", hotplugArgs{"flat": true}, &nodes))
	current := map[any]bool{}
	for _, d := range devices {
		current[d["name"]] = true
	}
	for _, n := range nodes {
		current[n["node-name"]] = true
	}
	return current, err
}

// MissingDevices returns the names of the removable devices that are in the machine's spec but not
// in QEMU.
func (m Hotplugger) MissingDevices(ctx context.Context) (missing []string, err error) {
	list := slices.DeleteFunc(m.devices(m.Spec()), func(d hotplugDevice) bool { return !d.removable })
	if len(list) == 0 {
		return nil, nil
	}
	current, err := m.existingNames(ctx)
	for _, d := range list {
		if err == nil && !current[d.id] {
			missing = append(missing, d.name)
		}
	}
	return missing, err
}

// PlugMissingDevices makes wanted the machine's spec and hotplugs those of its devices that QEMU
// lacks.
func (m Hotplugger) PlugMissingDevices(ctx context.Context, wanted specs.Spec) error {
	m.SetSpec(wanted)
	current, err := m.existingNames(ctx)
	if err != nil {
		return err
	}
	for _, d := range m.devices(wanted) {
		if current[d.id] || !d.removable {
			continue
		}
		if err = m.addBackends(ctx, d, current); err == nil && wanted.Protection.Level == specs.ProtectFT {
			err = m.addOutputFilter(ctx, d)
		}
		if err == nil {
			err = m.runCommand(ctx, "device_add", d.args)
		}
		if err != nil {
			return fmt.Errorf("add %s: %w", d.name, err)
		}
	}
	return nil
}

// addOutputFilter diverts the output of a NIC before the NIC exists. Its frames are dropped until an output
// buffer connects.
func (m Hotplugger) addOutputFilter(ctx context.Context, d hotplugDevice) error {
	s := m.Spec()
	for i := range s.NICs {
		f := outputFilter(m.Machine, s, i)
		if f.Netdev != d.args["netdev"] {
			continue
		}
		if s.NICHasVhost(i) {
			return network.Silence(d.tap)
		}
		if err := f.OpenSockets(ctx, m.Monitor()); err != nil {
			return err
		}
		return f.AddFilters(ctx, m.Monitor())
	}
	return nil
}

// addBackends creates a device's block nodes or netdev. They already exist if the guest has ejected
// the device.
func (m Hotplugger) addBackends(ctx context.Context, d hotplugDevice, current map[any]bool) error {
	if d.tap != "" {
		err := network.AttachTap(d.tap, d.nic.Bridge, d.nic.MAC, d.queues)
		if errors.Is(err, network.ErrTapInUse) {
			return nil
		}
		if err == nil {
			err = trafficRules(d.nic).PrepareTap(d.tap, guard.JailUID(m.Spec().UUID))
		}
		if err != nil {
			return err
		}
		return m.runCommand(ctx, "netdev_add", d.backends[0])
	}
	if current[d.args["drive"]] {
		return nil
	}
	if len(d.backends) > 0 && d.backends[0]["driver"] == "rbd" {
		if err := writeCephConfig(ctx, m.Spec(), m.DiskLayout); err != nil {
			return err
		}
	}
	for _, node := range d.backends {
		if !current[node["node-name"]] {
			if err := m.runCommand(ctx, "blockdev-add", node); err != nil {
				return err
			}
		}
	}
	return nil
}

// UnplugExtraDevices unplugs the devices that target does not have and shrinks the memory to
// target.Memory. It fails with ErrUnplugTimeout if the guest does not cooperate.
func (m Hotplugger) UnplugExtraDevices(ctx context.Context, target specs.Spec) error {
	wanted := m.devices(target)
	for _, d := range slices.Backward(m.devices(m.Spec())) {
		if findDevice(wanted, d.id) != nil {
			continue
		}
		var requestedAt time.Time
		err := pollUntilReleased(ctx, func() (bool, error) {
			current, err := m.existingNames(ctx)
			if err == nil && current[d.id] && time.Since(requestedAt) > unplugTimeout/4 { // repeat device_del, because a guest that is still booting misses the request
				if requestedAt, err = time.Now(), m.runCommand(ctx, "device_del", hotplugArgs{"id": d.id}); err != nil && (strings.Contains(err.Error(), "already") || strings.Contains(err.Error(), "not found")) {
					err = nil
				}
			}
			return !current[d.id], err
		})
		if err == nil {
			err = m.removeBackends(ctx, d)
		}
		if err != nil {
			return fmt.Errorf("remove %s: %w", d.name, err)
		}
	}
	if target.Memory >= m.Spec().Memory {
		return nil
	}
	if err := m.runCommand(ctx, "balloon", hotplugArgs{"value": int64(target.Memory)}); err != nil {
		return err
	}
	var current struct{ Actual int64 }
	for before := int64(0); ; before = current.Actual {
		err := pollUntilReleased(ctx, func() (bool, error) {
			err := m.Monitor().Execute(ctx, "query-balloon", nil, &current)
			before = cmp.Or(before, current.Actual)
			return current.Actual <= int64(target.Memory) || current.Actual < before-int64(16*specs.MiB), err
		})
		if err != nil {
			return fmt.Errorf("reduce the memory: %w: the guest still has %dM; it needs free memory and the virtio balloon driver", err, current.Actual>>20)
		}
		if current.Actual <= int64(target.Memory) {
			return nil
		}
	}
}

// removeBackends removes the backends of an unplugged device.
func (m Hotplugger) removeBackends(ctx context.Context, d hotplugDevice) error {
	if d.tap != "" {
		_ = m.runCommand(ctx, "netdev_del", hotplugArgs{"id": d.args["netdev"]}) // the netdev may never have been created
		return errors.Join(removeOutputFilter(ctx, m.Machine, d.tap), network.RemoveTap(d.tap))
	}
	for _, node := range slices.Backward(d.backends) {
		for _, name := range []any{node["node-name"], fmt.Sprint(node["node-name"], "b")} { // the node names of a disk that was moved to another file end in "b"
			var last error
			err := pollUntilReleased(ctx, func() (bool, error) { // the device releases its node shortly after the unplug
				current, err := m.existingNames(ctx)
				if last = nil; current[name] {
					last = m.runCommand(ctx, "blockdev-del", hotplugArgs{"node-name": name})
				}
				return last == nil, err
			})
			if err != nil {
				return cmp.Or(last, err)
			}
		}
	}
	return nil
}

func pollUntilReleased(ctx context.Context, done func() (bool, error)) error {
	for end := time.Now().Add(unplugTimeout); time.Now().Before(end); {
		if ok, err := done(); ok || err != nil {
			return err
		}
		select {
		case <-time.After(50 * time.Millisecond):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return fmt.Errorf("%w within %v", ErrUnplugTimeout, unplugTimeout)
}
