package vm

import (
	"crypto/sha256"
	"fmt"
	"strconv"

	"vmctl/vm/disk"
	"vmctl/vm/hostdev"
	"vmctl/vm/network"

	"github.com/google/uuid"
)

// Defaults for fields that a spec leaves unset.
const (
	// DefaultMachine is the machine type of new guests wherever QEMU supports it.
	DefaultMachine = "pc-q35-7.2"
	defaultMemory  = 512 * MiB

	defaultInterval        = 0.5  // seconds
	defaultLatency         = 0.05 // seconds
	defaultRestartAttempts = 3    // restarts
	defaultRestartWindow   = 3600 // seconds
	defaultRestartBackoff  = 2    // seconds
	defaultSilence         = 120  // seconds
	minSilence             = 10   // seconds

	defaultStartAttempts = 3  // attempts
	defaultStartBackoff  = 5  // seconds
	defaultSettle        = 60 // seconds
)

// WithDefaults returns the spec with all unset fields filled in, so that it means the same on both
// hosts and after an upgrade. Values set by the user are preserved. Accel "auto" becomes the
// accelerator that works on h.
func (s Spec) WithDefaults(h Host) Spec {
	if s.UUID == "" {
		s.UUID = uuid.NewString()
	} else if id, err := uuid.Parse(s.UUID); err == nil && len(s.UUID) == 36 {
		s.UUID = id.String()
	}
	if s.Accel == "" || s.Accel == AccelAuto {
		s.Accel = h.accel()
	}
	if s = s.boardDefaults(h); !s.HasHotplug() {
		s.Hotplug = nil
	}
	if s = s.dataPathDefaults(); s.Virtio == VirtioModern {
		s.Virtio = ""
	}
	s.CPU = s.cpuDefault(h)
	s.CPUs = orDefault(s.CPUs, 1)
	s.Memory = orDefault(s.Memory, defaultMemory)
	s.Machine = orDefault(s.Machine, h.defaultMachineType())
	s.Display = orDefault(s.Display, DisplayNone)
	s.Protection = s.Protection.defaults()
	s.Restart = s.Restart.defaults()
	s.CloudInit = s.CloudInit.Normalized()
	s.Labels = withoutEmptyLabels(s.Labels)
	if s.HasDevice(hostdev.PCI) {
		s.Isolation = orDefault(s.Isolation, OnLeaseExpiryKill)
	}
	s.Isolation = orDefault(s.Isolation, OnLeaseExpiryFreeze)
	s.Recovery = s.Recovery.WithDefaults()
	for device, p := range map[string]**bool{devicePanic: &s.PVPanic, deviceRNG: &s.RNG, deviceSerialBus: &s.GuestAgent} {
		value := isTrueOrUnset(*p)
		if *p == nil { // an optional device is enabled only if both hosts support it
			value = isSupported(h.capabilities().Devices, device) && isSupported(h.PeerCapabilities.Devices, device)
		}
		*p = &value
	}

	disks, nics := s.Disks, s.NICs
	s.Disks, s.NICs = nil, nil
	for i, d := range disks {
		d.Name = orDefault(d.Name, "disk"+strconv.Itoa(i))
		if d.Path == "" || disk.IsHostDevice(d.Path) {
			d.Format = orDefault(d.Format, FormatRaw)
		}
		s.Disks = append(s.Disks, d)
	}
	for i, n := range nics {
		if n.Network != "" {
			n.Bridge = orDefault(n.Bridge, network.PrivateBridgeName(n.Network))
		}
		if n.Filter == network.FilterOff {
			n.Filter = ""
		}
		n.Type = orDefault(n.Type, n.inferType())
		n.MAC = orDefault(n.MAC, deriveMAC(s.UUID, orDefault(n.Slot, i+1)-1))
		n.Forward = append([]string(nil), n.Forward...)
		s.NICs = append(s.NICs, n)
	}
	return s
}

func (p Protection) defaults() Protection {
	p.Level = orDefault(p.Level, ProtectNone)
	if p.ResumesOnFailover() {
		p.IntervalSeconds = orDefault(p.IntervalSeconds, defaultInterval)
	}
	if p.Level == ProtectFT {
		p.LatencySeconds = orDefault(p.LatencySeconds, defaultLatency)
		p.Degraded = orDefault(p.Degraded, DegradedSendOutput)
	}
	return p
}

func (r Restart) defaults() Restart {
	r.Policy = orDefault(r.Policy, RestartOnFailure)
	if r.Policy != RestartNever {
		r.Attempts = orDefault(r.Attempts, defaultRestartAttempts)
		r.WindowSeconds = orDefault(r.WindowSeconds, defaultRestartWindow)
		r.BackoffSeconds = orDefault(r.BackoffSeconds, defaultRestartBackoff)
	}
	return r
}

// inferType returns the NIC type implied by the other fields.
func (n NIC) inferType() string {
	switch {
	case n.Bridge != "":
		return NICBridge
	case n.Tap != "":
		return NICTap
	}
	return NICUser
}

// deriveMAC returns an address in QEMU's range for the i-th NIC of a guest. It is derived from the
// guest's UUID, so both hosts compute the same address.
func deriveMAC(id string, i int) string {
	sum := sha256.Sum256([]byte(id + "/" + strconv.Itoa(i)))
	return fmt.Sprintf("52:54:00:%02x:%02x:%02x", sum[0], sum[1], sum[2])
}

func orDefault[T comparable](value, fallback T) T {
	var zero T
	if value == zero {
		return fallback
	}
	return value
}
