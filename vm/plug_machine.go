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
)

// ErrUnplugTimeout means that the guest did not release a device or memory in time.
var ErrKept = errors.New("the guest does not let go")

// unplugTimeout is how long the guest has to release a device or memory.
const patience = 20 * time.Second

// Hotplugger adds devices to and removes devices from a running machine. DiskLayout and Replica
// locate the disk files. No checkpoint may be taken during a change.
type PlugMachine struct {
	*Machine
	Placed  Layout
	Replica bool
}

func (m PlugMachine) do(ctx context.Context, command string, args plugObject) error {
	return m.Monitor().Execute(ctx, command, args, nil)
}

// devices returns the devices of s with the options that suit this QEMU process.
func (m PlugMachine) devices(s Spec) []plugDevice {
	return devicesOf(s, m.Placed, Options{Replica: m.Replica, NoVhost: !m.HasVhost()})
}

// existingNames returns the set of device IDs and block node names in QEMU.
func (m PlugMachine) names(ctx context.Context) (map[any]bool, error) {
	var devices, nodes []plugObject
	err := errors.Join(m.Monitor().Execute(ctx, "qom-list", plugObject{"path": "/machine/peripheral"}, &devices),
		m.Monitor().Execute(ctx, "query-named-block-nodes", plugObject{"flat": true}, &nodes))
	has := map[any]bool{}
	for _, d := range devices {
		has[d["name"]] = true
	}
	for _, n := range nodes {
		has[n["node-name"]] = true
	}
	return has, err
}

// MissingDevices returns the names of the removable devices that are in the machine's spec but not
// in QEMU.
func (m PlugMachine) Lacks(ctx context.Context) (lacks []string, err error) {
	list := slices.DeleteFunc(m.devices(m.Spec()), func(d plugDevice) bool { return !d.removable })
	if len(list) == 0 {
		return nil, nil
	}
	has, err := m.names(ctx)
	for _, d := range list {
		if err == nil && !has[d.id] {
			lacks = append(lacks, d.name)
		}
	}
	return lacks, err
}

// Add makes s the machine's spec and hotplugs the devices of s that QEMU lacks.
func (m PlugMachine) Add(ctx context.Context, s Spec) error {
	m.Plugged(s)
	has, err := m.names(ctx)
	if err != nil {
		return err
	}
	for _, d := range m.devices(s) {
		if has[d.id] || !d.removable {
			continue
		}
		if err = m.open(ctx, d, has); err == nil {
			err = m.do(ctx, "device_add", d.words)
		}
		if err != nil {
			return fmt.Errorf("add %s: %w", d.name, err)
		}
	}
	return nil
}

// addBackends creates a device's backends. They already exist if the guest has ejected the device.
func (m PlugMachine) open(ctx context.Context, d plugDevice, has map[any]bool) error {
	if d.tap != "" {
		err := network.Attach(d.tap, d.nic.Bridge, d.nic.MAC, d.queues)
		if errors.Is(err, network.ErrInUse) {
			return nil
		}
		if err == nil {
			err = d.nic.Rules().Begin(d.tap, guard.User(m.Spec().UUID))
		}
		if err != nil {
			return err
		}
		return m.do(ctx, "netdev_add", d.backends[0])
	}
	if has[d.words["drive"]] {
		return nil
	}
	for _, node := range d.backends {
		if !has[node["node-name"]] {
			if err := m.do(ctx, "blockdev-add", node); err != nil {
				return err
			}
		}
	}
	return nil
}

// Remove unplugs the devices that s does not have and shrinks the memory to s.Memory. It fails with
// ErrUnplugTimeout if the guest does not cooperate.
func (m PlugMachine) Remove(ctx context.Context, s Spec) error {
	stays := m.devices(s)
	for _, d := range slices.Backward(m.devices(m.Spec())) {
		if find(stays, d.id) != nil {
			continue
		}
		var asked time.Time
		err := until(ctx, func() (bool, error) {
			has, err := m.names(ctx)
			if err == nil && has[d.id] && time.Since(asked) > patience/4 { // repeat: a booting guest misses the request
				if asked, err = time.Now(), m.do(ctx, "device_del", plugObject{"id": d.id}); err != nil && (strings.Contains(err.Error(), "already") || strings.Contains(err.Error(), "not found")) {
					err = nil
				}
			}
			return !has[d.id], err
		})
		if err == nil {
			err = m.close(ctx, d)
		}
		if err != nil {
			return fmt.Errorf("remove %s: %w", d.name, err)
		}
	}
	if s.Memory >= m.Spec().Memory {
		return nil
	}
	if err := m.do(ctx, "balloon", plugObject{"value": int64(s.Memory)}); err != nil {
		return err
	}
	var has struct{ Actual int64 }
	for before := int64(0); ; before = has.Actual {
		err := until(ctx, func() (bool, error) {
			err := m.Monitor().Execute(ctx, "query-balloon", nil, &has)
			before = cmp.Or(before, has.Actual)
			return has.Actual <= int64(s.Memory) || has.Actual < before-int64(16*MiB), err
		})
		if err != nil {
			return fmt.Errorf("take memory away: %w: it still has %dM; it needs free memory, and the driver of virtio's balloon", err, has.Actual>>20)
		}
		if has.Actual <= int64(s.Memory) {
			return nil
		}
	}
}

// removeBackends removes the backends of an unplugged device.
func (m PlugMachine) close(ctx context.Context, d plugDevice) error {
	if d.tap != "" {
		_ = m.do(ctx, "netdev_del", plugObject{"id": d.words["netdev"]}) // the netdev may never have been created
		return errors.Join(Forget(ctx, m.Machine, d.tap), network.Remove(d.tap))
	}
	for _, node := range slices.Backward(d.backends) {
		for _, name := range []any{node["node-name"], fmt.Sprint(node["node-name"], "b")} { // "b" is the suffix of alternateNodes
			var last error
			err := until(ctx, func() (bool, error) { // the device releases its node shortly after the unplug
				has, err := m.names(ctx)
				if last = nil; has[name] {
					last = m.do(ctx, "blockdev-del", plugObject{"node-name": name})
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

func until(ctx context.Context, done func() (bool, error)) error {
	for end := time.Now().Add(patience); time.Now().Before(end); {
		if ok, err := done(); ok || err != nil {
			return err
		}
		select {
		case <-time.After(50 * time.Millisecond):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return fmt.Errorf("%w within %v", ErrKept, patience)
}
