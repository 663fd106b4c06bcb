package vm

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/google/uuid"

	"vmctl/vm/host"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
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

// SaveCrossHostCompatState starts a temporary paused QEMU with the given hardware, a result of
// HardwareOnlySpec, and returns its device state and CPU description.
func SaveCrossHostCompatState(ctx context.Context, env QEMUCompatCheckEnv, hardware specs.Spec) (state CrossHostCompatState, err error) {
	err = withCompatMachine(ctx, env, hardware, StartOptions{Paused: true, NoHostNetwork: true}, func(ctx context.Context, m *compatMachine) error {
		id, err := host.QueryCPUID(ctx, m.monitor, hardware.Accel == specs.AccelKVM)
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
func LoadCrossHostCompatState(ctx context.Context, env QEMUCompatCheckEnv, hardware specs.Spec, state CrossHostCompatState) error {
	if bytes.Contains(state.Devices, slirpSectionName) {
		// The state comes from a peer that runs vmctl 0.1.0, which gives every NIC of its test QEMU
		// user networking. Use the same NICs here so that the state loads.
		hardware.NICs = slices.Clone(hardware.NICs)
		for i := range hardware.NICs {
			hardware.NICs[i].Type = specs.NICUser
		}
	}
	err := withCompatMachine(ctx, env, hardware, StartOptions{Incoming: true, NoHostNetwork: true}, func(ctx context.Context, m *compatMachine) error {
		localCPU, err := host.QueryCPUID(ctx, m.monitor, hardware.Accel == specs.AccelKVM)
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
