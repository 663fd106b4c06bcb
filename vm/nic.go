package vm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"reflect"
	"slices"
	"strings"
	"time"

	"vmctl/vm/guard"
	"vmctl/vm/host"
	"vmctl/vm/network"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// WithNewGuestDefaults applies the defaults that only new guests get: hotplug support and MAC
// anti-spoofing filters. Values set by the user are preserved.
func WithNewGuestDefaults(s specs.Spec) specs.Spec {
	s.Hotplug = cmp.Or(s.Hotplug, new(true))
	s.NICs = slices.Clone(s.NICs)
	for i, n := range s.NICs {
		s.NICs[i] = withDefaultNICFilter(n)
	}
	return s
}

// withDefaultNICFilter enables the MAC anti-spoofing filter on a NIC that is on a bridge or a private
// network and has no filter setting.
func withDefaultNICFilter(n specs.NIC) specs.NIC {
	if n.Bridge+n.Network != "" && n.Filter == "" {
		n.Filter = specs.FilterMAC
	}
	return n
}

// NICPredecessors returns the former index of each NIC of an edited list, or -1. If the list's length has changed, a NIC is
// recognized by its MAC address, or else by its network. The others replace the NIC at their index.
func NICPredecessors(old, edited []specs.NIC) []int {
	return nicPredecessors(old, edited, len(old) != len(edited))
}

// NICPredecessorsByNetwork recognizes NICs in a list of any length. It is for what was granted on one network, and must not pass to
// another when the list is reordered.
func NICPredecessorsByNetwork(old, edited []specs.NIC) []int {
	return nicPredecessors(old, edited, true)
}

func nicPredecessors(old, edited []specs.NIC, recognizes bool) []int {
	former := slices.Repeat([]int{-1}, len(edited))
	pair := func(isSame func(i, j int) bool) {
		for i := range edited {
			for j := range old {
				if former[i] < 0 && !slices.Contains(former, j) && isSame(i, j) {
					former[i] = j
				}
			}
		}
	}
	if recognizes {
		network := func(n specs.NIC) [3]any { return [3]any{cmp.Or(n.Network, n.Bridge), n.Tap, n.VLAN} }
		pair(func(i, j int) bool { return edited[i].MAC != "" && strings.EqualFold(edited[i].MAC, old[j].MAC) })
		pair(func(i, j int) bool { return edited[i].MAC == "" && network(edited[i]) == network(old[j]) })
	}
	pair(func(i, j int) bool { return i == j })
	return former
}

// keepSlotsAndMACs lets NICs that have moved in their list stay the same devices for the guest.
func keepSlotsAndMACs(old, edited []specs.NIC, former []int) {
	for i, j := range former {
		if n := &edited[i]; j >= 0 {
			n.MAC, n.Slot = cmp.Or(n.MAC, old[j].MAC), cmp.Or(n.Slot, old[j].Slot, j+1)
		}
	}
	for i := range edited {
		for slot := 1; edited[i].Slot == 0; slot++ {
			if !slices.ContainsFunc(edited, func(n specs.NIC) bool { return n.Slot == slot }) {
				edited[i].Slot = slot
			}
		}
	}
}

// InheritNICSettings returns newSpec with unset NIC settings filled in. A NIC inherits the slot, removability and filter of its
// predecessor in oldSpec. An added NIC gets the default filter if the guest has hotplug.
func InheritNICSettings(oldSpec, newSpec specs.Spec) specs.Spec {
	if reflect.DeepEqual(oldSpec.NICs, newSpec.NICs) {
		return newSpec
	}
	newSpec.NICs = slices.Clone(newSpec.NICs)
	former := NICPredecessors(oldSpec.NICs, newSpec.NICs)
	if len(newSpec.NICs) != len(oldSpec.NICs) {
		keepSlotsAndMACs(oldSpec.NICs, newSpec.NICs, former)
		newSpec = specs.EditNICs(newSpec, -1) // omits the default slots
	}
	for i, j := range former {
		switch n := &newSpec.NICs[i]; {
		case n.Bridge+n.Network == "":
		case j >= 0 && oldSpec.NICs[j].Type == specs.NICBridge:
			old := oldSpec.NICs[j]
			n.Filter, n.Removable = cmp.Or(n.Filter, old.Filter), n.Removable || old.Removable && newSpec.HasHotplug()
			if len(newSpec.NICs) == len(oldSpec.NICs) {
				n.Slot = cmp.Or(n.Slot, old.Slot)
			}
		case newSpec.HasHotplug():
			*n = withDefaultNICFilter(*n)
		}
	}
	return newSpec
}

func attachNICs(n TapManager, s specs.Spec, reserved Reservations, reuse bool, undo *undoList) error {
	for i, nic := range s.NICs {
		switch tap := s.TapName(i); nic.Type {
		case specs.NICBridge:
			if !reuse || n.CheckTap(tap) != nil {
				if err := n.Attach(tap, nic.Bridge, nic.MAC, s.NICQueues(i)); err != nil {
					return fmt.Errorf("nic %d: %w", i, err)
				}
			}
			undo.add(func() error { return n.Remove(tap) })
		case specs.NICTap:
			if err := n.CheckTap(tap); err != nil {
				return fmt.Errorf("nic %d: %w", i, err)
			}
			undo.add(func() error { return n.ReleaseFromLease(tap) })
		default:
			continue
		}
		if err := n.ApplyNICRules(s.TapName(i), guard.JailUID(s.UUID), trafficRules(s, i, reserved)); err != nil {
			return fmt.Errorf("nic %d: %w", i, err)
		}
	}
	return nil
}

// ReattachTaps adds the taps of a running guest back to bridges that have lost them, and returns
// those bridges. The error names the NICs that remain detached.
func (p Platform) ReattachTaps(s specs.Spec) (bridges []string, err error) {
	for i, nic := range s.NICs {
		if nic.Type != specs.NICBridge {
			continue
		}
		joined, nicErr := p.Network.ReattachToBridge(s.TapName(i), nic.Bridge)
		if joined {
			bridges = append(bridges, nic.Bridge)
			nicErr = trafficRules(s, i, Reservations{}).AddBridgeVLANs(s.TapName(i))
		}
		if nicErr != nil {
			err = errors.Join(err, fmt.Errorf("nic %d: %w", i, nicErr))
		}
	}
	return bridges, err
}

// ConnectNICs brings up the links of a machine that was started with StartOptions.NICsDisconnected. current is the guest's
// spec, whose rules may have changed since that start. connections is the list of a network.ConnTracker on its former host.
func (m *Machine) ConnectNICs(current specs.Spec, connections []byte) error {
	if err := m.ApplyNICRules(current); err != nil {
		return err
	}

	spec := m.Spec()
	taps := make([]string, len(spec.NICs))
	for i := range taps {
		taps[i] = spec.TapName(i)
	}
	if err := network.AdoptConnections(taps, connections); err != nil {
		m.platform.Log.Warn("the guest's firewall may block its open connections", "vm", spec.Name, "error", err)
	}

	return setLinks(m.platform.Network, m.Spec(), network.LinkUp)
}

// AnnounceSelf lets the network's switches learn the new location of the guest, and of its multicast groups.
func (m *Machine) AnnounceSelf(ctx context.Context) error {
	err := qmp.AnnounceSelf(ctx, m.monitor)

	spec := m.Spec()
	for i, nic := range spec.NICs {
		if nic.Type != specs.NICUser {
			err = errors.Join(err, network.QueryMulticastGroups(spec.TapName(i)))
		}
	}
	return err
}

func setLinks(n TapManager, s specs.Spec, to network.TapLinkState) error {
	for i, nic := range s.NICs {
		if nic.Type == specs.NICBridge {
			if err := n.SetLink(s.TapName(i), to); err != nil {
				return fmt.Errorf("nic %d: %w", i, err)
			}
		}
	}
	return nil
}

// CanOpenVhost reports whether the running QEMU can open vhost-net for another NIC. QEMU's sandbox
// contains /dev/vhost-net only if the host had it when QEMU started.
func (m *Machine) CanOpenVhost() bool {
	_, err := os.Stat(fmt.Sprintf("/proc/%d/root%s", m.guard.QEMUPID(), host.VhostDevice))
	return err == nil
}

const sshProbeTimeout = 2 * time.Second

// AnswersSSH reports whether an SSH server sends its greeting. An open port proves nothing, because QEMU's user
// networking accepts connections before the guest does.
func AnswersSSH(ctx context.Context, endpoint string) bool {
	ctx, cancel := context.WithTimeout(ctx, sshProbeTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", endpoint)
	if err != nil {
		return false
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	greeting := make([]byte, len("SSH-"))
	_, _ = io.ReadFull(conn, greeting)
	return string(greeting) == "SSH-"
}
