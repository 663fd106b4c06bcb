// Package vm is one guest on this host: what was asked for (Spec), where its
// files live (Layout), the QEMU line that runs it (Cmdline) and the running
// thing itself (Machine).
//
// It must not know about peers, checkpoints, leases or owners: it starts and
// stops what it is told to, and says what happened in QEMU's words. Whether a
// guest may run here is decided elsewhere and enforced by the guard. Nobody above
// speaks to QEMU, or names a part of it.
//
// Invariants:
//   - A stored Spec is complete (Defaults). Cmdline reads nothing but its
//     arguments, so the same spec gives the same virtual hardware on every
//     host: equal device ids, PCI addresses, MAC addresses and block nodes.
//     Only paths and disk formats differ, and no device state holds those.
//   - Start leaves either a running guest or nothing.
//   - Two guests never share a disk image file.
//
// # Blocks (files blocks*.go)
//
// This part knows what QEMU calls the parts of a guest's disks, and has a disk of a
// running guest move to another file.
//
//	device -> top (raw) -> [activity log filter] -> low (raw) -> d (raw|qcow2) -> f (the file)
//
// The top node stays, with the mirror that it has; what is below low is exchanged. So a
// guest is protected all the time: the disk's content does not change.
//
// It must not know of guests or their directories: it gets a disk's number and paths.
//
// Invariants:
//   - A disk has its first nodes below the top one, or its second ones; both only while it
//     moves. So names are free for the next move, and an agent that finds a running QEMU
//     finds them.
//   - After Finish both files have the same content, durably, until the guest goes on.
//   - Settle goes on from wherever a move was cut off. Only what the caller has on record
//     says to which file, and only a guest that stands still gets another one.
//
// # Life (files life*.go)
//
// This part says what a guest does and how it has ended, from QEMU's events and its guard's
// record. It does no I/O, and knows no clock.
//
// # Feed (files feed*.go)
//
// This part hands events on to readers, of which none can hold up the others.
//
// # Forward (files forward*.go)
//
// This part reads which ports of the host lead into a guest on a user network. It opens none.
//
// # Plug (files plug*.go)
//
// This part changes a machine while it runs: disks, cards, CPUs, memory, and its limits.
//
// The command line of a spec says what the machine has to have, and QEMU what it has. So a changed
// machine is the one that a peer starts from the same spec, and whatever was cut off can be done again.
//
// # Limits (files limits*.go)
//
// This part bounds what a guest's QEMU takes of its host: processors and memory by a control
// group, disks in QEMU itself. Everything may be set again while it runs.
//
// # Cdrom (files cdrom*.go)
//
// This part has a guest's CD drives, and its own copies of the CDs in them.
//
// A copy never changes, and is named after what it was made of. A drive whose copy a host
// lacks is empty there: no guest stays off for want of a CD.
//
// # Firmware (files firmware*.go)
//
// This part is a guest's UEFI: it finds the host's, makes a flash of it, and has
// the variables in that flash travel with the state of the devices.
//
// The flash is one image, variables first, and a disk of the guest. So both hosts, and every
// snapshot, have the same firmware whatever their packages are.
//
// # Tpm (files tpm*.go)
//
// This part gives a guest a TPM 2.0: an swtpm beside its QEMU.
//
// All that a TPM knows is in the state of the devices, so a guest that goes on has it exactly. A
// guest that boots needs what the TPM keeps without power. swtpm writes that to a file, and
// from there it is copied to a disk of the guest that the guest does not see. QEMU writes that
// disk, so replicas, moves and snapshots have it as they have the others.
//
// # Video (files video*.go)
//
// This part carries the memory of a guest's screen. QEMU keeps it to itself:
// it is neither in the guest's memory file nor in the state of the devices.
//
// A Mirror copies it, from outside QEMU, to where the memory file goes on behind
// the guest's RAM, so that it travels and is kept as RAM is; Insert puts it
// into a device state, from where QEMU loads it as it loads memory from a
// migration.
//
// It must not know what a checkpoint is, or where a guest is resumed.
//
// Invariants: after Refresh, with the guest standing still all the time, the
// copy is what the screen's memory is; what QEMU reads of a process is the
// process that answered its monitor.
//
// # Keyboard (files keyboard*.go)
//
// This part keeps what a viewer of a guest's screen types out of the pauses for checkpoints:
// QEMU drops keys and clicks that come while a guest stands still.
//
// # Logfile (files logfile*.go)
//
// This part bounds logs that another process writes to and never opens anew.
//
// # Trial (files trial*.go)
//
// This part finds out whether one QEMU can load what another one saves: a
// paused machine with a guest's devices is saved here, and loaded there into a
// QEMU that never executes anything. An equal machine type proves nothing.
//
// It must not touch a guest: a trial has its own memory, disks, sockets and
// UUID, on user networks without a way in, and it must not know about peers.
//
// Invariants:
//   - Nothing is left of a trial, whatever comes of it: QEMU dies with the agent,
//     its files are in one directory of its own.
//   - The CPU is compared too, feature by feature, because no QEMU looks at it
//     when it loads a state: a guest would find instructions gone.
//   - A trial ends within Bound.
//
// # Output (files output*.go)
//
// This part holds back what a guest sends until it may leave: until the peer has
// the checkpoint that contains it. What a client has heard is then never taken back.
//
// QEMU hands each frame that a card sends to this process, over a socket, and takes it
// back over another one: its filter-redirector, which is put into a running guest and
// taken out again. What comes in goes past it.
//
// Invariants:
//   - Nothing leaves by another way. If this process dies QEMU drops the frames, and the
//     guest's own TCP sends them again.
//   - A frame belongs to the first checkpoint that is taken after it was sent. It leaves
//     after a Release of that checkpoint or a later one, or when Open says that nothing can
//     take it back.
//   - Order is kept, and each frame leaves once at most.
//   - Memory is bounded: frames beyond the bound are dropped, as a full switch does.
//
// # Usage (files usage*.go)
//
// This part reads what the kernel counts of a host, of a guest's process and of its
// cards. Nothing is estimated: what the kernel does not say is left out.
package vm
