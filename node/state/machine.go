package state

import (
	"sync/atomic"
	"time"

	"vmctl/migrate/postcopy"
	"vmctl/node/clock"
	"vmctl/vm"
	"vmctl/vm/network"
)

// Machine is the QEMU process that runs the guest on this node, together with the agent's state for
// that process.
type Machine struct {
	*vm.Machine
	Epoch                  uint64
	StartedByPreviousAgent bool                    // started by a previous agent
	AdoptedAt              time.Time               // when this agent took over from that one
	GuestClockSyncer       *clock.GuestClockSyncer // nil if the guest has no guest agent port
	StopLeaseForwarding    func()                  // stops lease forwarding to the guard; may be nil
	PostCopy               *postcopy.MemoryPull    // post-copy transfer; nil if all memory was present at the start
	RestoredFromSnapshot   bool                    // resumed from a snapshot
	ResumedStateCapturedAt time.Time               // time from which the resumed guest's clock continues; zero if not resumed
	ResumedCheckpointTime  time.Time               // when the replica's checkpoint was taken, by this host's clock; zero if none was resumed
	RunStateAfterHold      vm.RunState             // set if the guest was resumed with stopped CPUs, which wait for its disk mirrors
	LastAlive              time.Time               // last sign of life; set only when the guest is stopped as hung
	HasUnreadableDisk      bool                    // set only when QEMU is killed for that, before the guest has run
	PostCopyErr            error                   // why post-copy failed; set only when the guest is killed for that

	Addresses   GuestIPAddressCache // reported by the guest agent
	MemoryUsage MemoryUsageCache    // reported by the guest agent
	StatusCache StatusCache
	// ResumedConnections holds the encoded TCP connections that were open at the checkpoint from
	// which the guest was resumed. It is nil if the guest was not resumed.
	ResumedConnections []byte
	ResumedCapture     *network.EarlyCapture               // the TCP segments since just before the resume; may be nil
	OutputWasBuffered  bool                                // clients saw no output from after the checkpoint that the guest resumed from
	Connections        atomic.Pointer[network.ConnTracker] // tracks the guest's TCP connections; nil until the start has finished
	// StartupOutputBuffer is the packet buffer that was installed before the guest's CPUs started, because
	// `degraded: hold` forbids network output from an unprotected guest. It is nil if no buffer was
	// needed, or once replication has taken the buffer over.
	StartupOutputBuffer *vm.OutputBuffer

	// Devices says for each host device why it is not attached, or holds nil if it is.
	Devices atomic.Pointer[map[string]error]

	serial serialConsole
	images openImages
}

// KillNow kills QEMU through its pidfd without waiting.
func (m *Machine) KillNow() { _ = m.Guard().KillQEMUDirectly() }

// Close releases the agent's connections to the machine. The guest keeps running.
func (m *Machine) Close() {
	if m.PostCopy != nil {
		m.PostCopy.Close()
	}
	if m.StopLeaseForwarding != nil {
		m.StopLeaseForwarding()
	}
	if m.StartupOutputBuffer != nil {
		_ = m.StartupOutputBuffer.Close()
	}
	m.ResumedCapture.Close()
	m.serial.close()
	go m.images.close()
	_ = m.Machine.Close()
	_ = m.Guard().Close()
}

// Hotplugger returns a vm.Hotplugger that adds devices to the guest's running machine and removes
// them.
func (g *Guest) Hotplugger(m *Machine) vm.Hotplugger {
	return vm.Hotplugger{Machine: m.Machine, DiskLayout: g.DiskLayout(), UseReplicaDisks: g.State().local.Replica}
}

// GuestClockLostTime returns how far the guest's clock is behind because of pauses that have not
// been corrected yet, including a pause in progress.
func (m *Machine) GuestClockLostTime() time.Duration {
	if m.GuestClockSyncer == nil {
		return 0
	}
	return m.GuestClockSyncer.UncorrectedPauseTime() + m.PausedFor()
}
