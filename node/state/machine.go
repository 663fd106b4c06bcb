package state

import (
	"sync/atomic"
	"time"

	"vmctl/migrate/postcopy"
	"vmctl/node/clock"
	"vmctl/vm"
	"vmctl/vm/network"
)

// Machine is the QEMU that runs the guest here, and under which epoch.
type Machine struct {
	*vm.Machine
	Epoch    uint64
	Adopted  bool           // it ran before this agent
	Clock    *clock.Keeper  // nil: the guest has no port for an agent
	Release  func()         // ends what keeps its lease; nil: nothing does
	Memory   *postcopy.Pull // on its way here; nil: all of it was here from the start
	Restored bool           // it was resumed from a snapshot
	Captured time.Time      // when the clock in the state that it was resumed from was right; zero: it was not resumed
	Silent   time.Time      // since when it has shown no sign of life; of whoever ended it for that
	Lost     error          // why the rest of that will never come; of whoever ended it for that

	Addresses Addresses // as its agent says
	Inside    Inside    // the same
	Lately    Lately
	// Open are the connections that the guest had at the checkpoint from which it was
	// resumed, as far as they are known; nil: it was not resumed.
	Open        []byte
	Held        bool                          // nobody has heard of what it did after that checkpoint
	Connections atomic.Pointer[network.Watch] // nil before it is attended
	// Gate has been before its cards since before it went on; nil: there was none, or whoever
	// holds its output has it.
	Gate *vm.Gate

	serial atomic.Bool // somebody has that line
}

// KillNow ends QEMU by its pidfd, without waiting for anybody.
func (m *Machine) KillNow() { _ = m.Guard().KillNow() }

// Close lets go of the connections. The guest runs on.
func (m *Machine) Close() {
	if m.Memory != nil {
		m.Memory.Close()
	}
	if m.Release != nil {
		m.Release()
	}
	if m.Gate != nil {
		_ = m.Gate.Close()
	}
	_ = m.Machine.Close()
	_ = m.Guard().Close()
}

// Pluggable is the guest's machine for a change of its hardware.
func (g *Guest) Pluggable(m *Machine) vm.PlugMachine {
	return vm.PlugMachine{Machine: m.Machine, Placed: g.Placed(), Replica: g.Now().Place.Replica}
}

// LostTime returns what the guest's clock has lost and not regained, with a pause that still lasts.
func (m *Machine) LostTime() time.Duration {
	if m.Clock == nil {
		return 0
	}
	return m.Clock.Pending() + m.PausedFor()
}
