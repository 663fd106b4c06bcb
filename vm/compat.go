package vm

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/google/uuid"

	"vmctl/vm/cloudinit"
	"vmctl/vm/host"
	"vmctl/vm/qmp"
)

// ErrQEMUIncompatible means that QEMU cannot load the state or provides an incompatible CPU. The
// wrapping error explains why.
var ErrQEMUIncompatible = errors.New("the state would not load")

// CrossHostCompatState is the device state and CPU description of a temporary QEMU. The other host
// loads it to check that it could resume a guest with the same hardware.
type CrossHostCompatState struct {
	Devices  []byte                  `msgpack:"devices"`
	CPU      []host.CPUIDFeatureWord `msgpack:"cpu"`
	Vendor   string                  `msgpack:"vendor,omitempty"`
	PhysBits int                     `msgpack:"phys_bits,omitempty"`
}

// QEMUCompatCheckEnv holds the host and the directories for the temporary QEMUs that test whether a
// guest's hardware works on this host. Runtime is a directory with a path short enough for sockets,
// and RAMDir is a directory on tmpfs.
type QEMUCompatCheckEnv struct {
	Host               Host
	RuntimeDir, RAMDir string
}

// HardwareOnlySpec returns a guest's spec reduced to its virtual hardware. Guests with equal
// results need only one check of whether the other host can resume them.
func HardwareOnlySpec(s Spec) Spec {
	shape := Spec{
		Name: "trial", Machine: s.Machine, CPU: s.CPU, CPUs: s.CPUs, Memory: s.Memory, Accel: s.Accel, Display: s.Display,
		Hotplug: s.Hotplug, MaxCPUs: s.MaxCPUs, MaxMemory: s.MaxMemory, Queues: s.Queues, Vhost: s.Vhost, Virtio: s.Virtio,
		PVPanic: s.PVPanic, RNG: s.RNG, GuestAgent: s.GuestAgent,
		Firmware: s.Firmware, SecureBoot: s.SecureBoot, TPM: s.TPM, Tablet: s.Tablet, CDROMs: WithoutCDMedia(s.CDROMs), Devices: s.EmptyPorts(),
	}
	if s.CloudInit != nil {
		shape.CloudInit = new(cloudinit.CloudInit)
	}
	for i, d := range s.Disks {
		shape.Disks = append(shape.Disks, Disk{Name: fmt.Sprintf("disk%d", i), Format: FormatRaw, Preallocate: d.Preallocate, Bus: d.Bus, Removable: d.Removable, Slot: d.Slot})
	}
	for i, n := range s.NICs {
		nic := NIC{Type: NICBridge, Model: n.Model, Removable: n.Removable, Slot: n.Slot, MAC: fmt.Sprintf("52:54:00:00:00:%02x", i)}
		if n.Type == NICUser {
			nic.Type = NICUser // user networking has its own migration state
		}
		shape.NICs = append(shape.NICs, nic)
	}
	return shape
}

// HardwareHash returns a hash that identifies a result of HardwareOnlySpec.
func HardwareHash(hardware Spec) string {
	data, err := json.Marshal(hardware)
	if err != nil {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256(data))
}

// SaveCrossHostCompatState starts a temporary paused QEMU with the given hardware, a result of
// HardwareOnlySpec, and returns its device state and CPU description.
func SaveCrossHostCompatState(ctx context.Context, env QEMUCompatCheckEnv, hardware Spec) (state CrossHostCompatState, err error) {
	err = withCompatMachine(ctx, env, hardware, StartOptions{Paused: true, NoHostNetwork: true}, func(ctx context.Context, m *compatMachine) error {
		id, err := host.QueryCPUID(ctx, m.monitor, hardware.Accel == AccelKVM)
		if err != nil {
			return err
		}
		state.CPU, state.Vendor, state.PhysBits = id.Words, id.Vendor, id.PhysBits
		file, err := qmp.NewDeviceStateFile(ctx, m.monitor)
		if err != nil {
			return err
		}
		state.Devices, err = file.Save(ctx, nil)
		return errors.Join(err, file.Close(ctx))
	})
	if err != nil {
		return CrossHostCompatState{}, fmt.Errorf("save a state for the compatibility check: %w", err)
	}
	return state, nil
}

// LoadCrossHostCompatState loads a state that SaveCrossHostCompatState produced on another host.
// The error wraps ErrQEMUIncompatible if QEMU or its CPU is the cause; any other error means that the
// check was inconclusive.
func LoadCrossHostCompatState(ctx context.Context, env QEMUCompatCheckEnv, hardware Spec, state CrossHostCompatState) error {
	if bytes.Contains(state.Devices, slirpSectionName) {
		// The state comes from a peer that runs vmctl 0.1.0, which gives every NIC of its test QEMU
		// user networking. Use the same NICs here so that the state loads.
		hardware.NICs = slices.Clone(hardware.NICs)
		for i := range hardware.NICs {
			hardware.NICs[i].Type = NICUser
		}
	}
	err := withCompatMachine(ctx, env, hardware, StartOptions{Incoming: true, NoHostNetwork: true}, func(ctx context.Context, m *compatMachine) error {
		localCPU, err := host.QueryCPUID(ctx, m.monitor, hardware.Accel == AccelKVM)
		if err != nil {
			return err
		}
		if err := host.CheckCPUCompatibility(host.CPUID{Vendor: state.Vendor, Words: state.CPU, PhysBits: state.PhysBits}, localCPU); err != nil {
			return fmt.Errorf("%w: %w", ErrQEMUIncompatible, err)
		}
		if err := qmp.LoadDeviceState(ctx, m.monitor, bytes.NewReader(state.Devices)); err != nil && ctx.Err() == nil {
			return fmt.Errorf("%w: %w%s", ErrQEMUIncompatible, err, m.stderrSuffix())
		} else if err != nil {
			return err
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("load the state of the compatibility check: %w", err)
	}
	return nil
}

// slirpSectionName marks the state of a user network in a migration stream: a length byte and the
// section name.
var slirpSectionName = []byte("\x05slirp")

// hashQEMUBinary returns a hash of the QEMU executable.
func hashQEMUBinary(program string) (string, error) {
	file, err := os.Open(program)
	if err != nil {
		return "", fmt.Errorf("read the QEMU executable: %w", err)
	}
	defer file.Close()
	hash := sha256.New()
	if _, err := io.Copy(hash, file); err != nil {
		return "", fmt.Errorf("read the QEMU executable: %w", err)
	}
	return fmt.Sprintf("%x", hash.Sum(nil)[:16]), nil
}

func newUUID() string { return uuid.NewString() }
