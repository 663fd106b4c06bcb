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

// ErrRefused: QEMU does not load the state, or has another CPU. The message
// says why, for people.
var ErrRefused = errors.New("the state would not load")

// State is what a trial machine was saved as.
type State struct {
	Devices  []byte      `msgpack:"devices"`
	CPU      []host.Word `msgpack:"cpu"`
	Vendor   string      `msgpack:"vendor,omitempty"`
	PhysBits int         `msgpack:"phys_bits,omitempty"`
}

// Place is where trials are made: a short directory for sockets, and one on
// tmpfs for memory.
type Place struct {
	Host            Host
	Runtime, RAMDir string
}

// Shape is what of a spec a trial is about, equal for guests of the same virtual
// hardware: one proof is good for all.
func Shape(s Spec) Spec {
	shape := Spec{
		Name: "trial", Machine: s.Machine, CPU: s.CPU, CPUs: s.CPUs, Memory: s.Memory, Accel: s.Accel, Display: s.Display,
		Hotplug: s.Hotplug, MaxCPUs: s.MaxCPUs, MaxMemory: s.MaxMemory, Queues: s.Queues, Vhost: s.Vhost,
		PVPanic: s.PVPanic, RNG: s.RNG, GuestAgent: s.GuestAgent,
		Firmware: s.Firmware, SecureBoot: s.SecureBoot, TPM: s.TPM, Tablet: s.Tablet, CDROMs: Empty(s.CDROMs),
	}
	if s.CloudInit != nil {
		shape.CloudInit = new(cloudinit.CloudInit)
	}
	for i, d := range s.Disks {
		shape.Disks = append(shape.Disks, Disk{Name: fmt.Sprintf("disk%d", i), Format: FormatRaw, Preallocate: d.Preallocate, Bus: d.Bus, Removable: d.Removable, Slot: d.Slot})
	}
	for i, n := range s.NICs {
		card := NIC{Type: NICBridge, Model: n.Model, Removable: n.Removable, Slot: n.Slot, MAC: fmt.Sprintf("52:54:00:00:00:%02x", i)}
		if n.Type == NICUser {
			card.Type = NICUser // has a state of its own
		}
		shape.NICs = append(shape.NICs, card)
	}
	return shape
}

// Key tells shapes apart.
func Key(shape Spec) string {
	data, err := json.Marshal(shape)
	if err != nil {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256(data))
}

// Save makes the machine of a shape and saves it.
func Save(ctx context.Context, p Place, shape Spec) (state State, err error) {
	err = with(ctx, p, shape, Options{Paused: true, Unplugged: true}, func(ctx context.Context, m *machine) error {
		id, err := host.Query(ctx, m.monitor, shape.Accel == AccelKVM)
		if err != nil {
			return err
		}
		state.CPU, state.Vendor, state.PhysBits = id.Words, id.Vendor, id.PhysBits
		file, err := qmp.NewStateFile(ctx, m.monitor)
		if err != nil {
			return err
		}
		state.Devices, err = file.Save(ctx, nil)
		return errors.Join(err, file.Close(ctx))
	})
	if err != nil {
		return State{}, fmt.Errorf("save a trial state: %w", err)
	}
	return state, nil
}

// TrialLoad loads what Save gave elsewhere. The error is an ErrRefused if QEMU or its
// CPU is the reason, and another one if nothing was found out.
func TrialLoad(ctx context.Context, p Place, shape Spec, state State) error {
	if bytes.Contains(state.Devices, userNetwork) {
		// Version 0.1.0 saves every card on a user network.
		shape.NICs = slices.Clone(shape.NICs)
		for i := range shape.NICs {
			shape.NICs[i].Type = NICUser
		}
	}
	err := with(ctx, p, shape, Options{Incoming: true, Unplugged: true}, func(ctx context.Context, m *machine) error {
		here, err := host.Query(ctx, m.monitor, shape.Accel == AccelKVM)
		if err != nil {
			return err
		}
		if err := host.Check(host.CPUID{Vendor: state.Vendor, Words: state.CPU, PhysBits: state.PhysBits}, here); err != nil {
			return fmt.Errorf("%w: %w", ErrRefused, err)
		}
		if err := qmp.LoadDeviceState(ctx, m.monitor, bytes.NewReader(state.Devices)); err != nil && ctx.Err() == nil {
			return fmt.Errorf("%w: %w%s", ErrRefused, err, m.words())
		} else if err != nil {
			return err
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("load a trial state: %w", err)
	}
	return nil
}

// userNetwork begins the state of a user network: a length and its name.
var userNetwork = []byte("\x05slirp")

// Identity tells one QEMU from another: the content of its program.
func Identity(program string) (string, error) {
	file, err := os.Open(program)
	if err != nil {
		return "", fmt.Errorf("read QEMU's program: %w", err)
	}
	defer file.Close()
	hash := sha256.New()
	if _, err := io.Copy(hash, file); err != nil {
		return "", fmt.Errorf("read QEMU's program: %w", err)
	}
	return fmt.Sprintf("%x", hash.Sum(nil)[:16]), nil
}

func newID() string { return uuid.NewString() }
