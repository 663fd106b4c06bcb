// Package vm runs a QEMU guest on this host. Given the guest's configuration ([specs.Spec]), it
// checks and creates the guest's files ([Validate], [Layout]), builds its QEMU command line ([Cmdline])
// and controls the running process with its devices ([Machine]).
//
// The package must not know about other nodes, owners or the lease and checkpoint protocols. It starts
// and stops guests on request and reports the outcome in QEMU's terms. Whether a guest may run here is
// decided elsewhere and enforced by the guard. Higher layers neither talk to QEMU nor name its
// devices or block nodes.
//
// Invariants:
//   - Cmdline reads only its arguments, so a complete spec yields the same virtual hardware on every
//     host: the same device IDs, PCI addresses, MAC addresses and block nodes. Only paths and disk
//     formats differ, and the device state contains neither.
//   - [Start] leaves either a running guest or nothing.
//   - Two guests never share a disk image file.
//
// # Block devices
//
// Each disk has this block graph:
//
//	device -> top (raw) -> [request log, mirror] -> [activity log filter] -> low (raw) -> d (raw|qcow2) -> f (file)
//
// Disk relocation replaces the nodes below low. The top node and its mirror job stay in place and
// the disk's content does not change, so the guest remains protected throughout. [BlockDevice]
// knows a disk's number and paths, but nothing of guests or their directories.
//
//   - A disk uses either its initial or its alternate node names, and both only during a
//     relocation. The names are therefore free for the next relocation, and an agent that adopts a
//     running QEMU can find the nodes.
//   - After [BlockDevice.FinishRelocationCopy] both files durably hold the same content until the guest
//     resumes.
//   - [BlockDevice.CommitOrAbortRelocation] recovers from an interruption at any point. Only the caller's
//     persistent record selects the file, and only a paused guest is switched to another file.
//
// # Hotplug and limits
//
// [Hotplugger] changes the disks, NICs, vCPUs and memory of a running guest by reconciling the
// devices in QEMU with the command line of a spec. The result is the same machine that another host
// starts from that spec, and an interrupted change can be repeated.
//
// [ApplyResourceLimits] restricts CPU and memory through a cgroup and disk I/O through QEMU's
// throttling. All limits can change while the guest runs.
//
// # CD-ROMs, UEFI and TPM
//
// A guest has private copies of its ISO images. A copy is immutable and named after its source. A
// drive is empty on a host that lacks the copy, so a missing image never prevents a start.
//
// The UEFI flash is a single image, variable store first, and is one of the guest's disks. Every
// host and every snapshot therefore has the same firmware, whichever packages are installed. The
// UEFI variables are also saved with the device state.
//
// A TPM 2.0 is provided by an swtpm process next to QEMU. The device state contains the complete
// TPM state, so a resumed guest gets an exact copy. A booting guest needs the TPM's persistent
// state, which swtpm writes to a file. That file is copied to a disk that is hidden from the guest.
// QEMU performs the write, so replication, migration and snapshots cover that disk like any other.
//
// # Display
//
// Video memory is private to QEMU: it is neither in the guest's memory file nor in the device
// state. [VRAMMirror] copies it, from outside QEMU, into the memory file after the guest's RAM,
// where it is replicated and stored like RAM. [InsertRAMBlock] adds it to a device state, from
// which QEMU loads it as in a migration. If the guest is paused throughout [VRAMMirror.Refresh],
// the copy equals the video memory. The mirror reads only from the process that answered on the
// monitor.
//
// QEMU drops keyboard and mouse input while a guest is paused, so [NewPauseAwareVNCConn] delays
// input during checkpoint pauses.
//
// # Compatibility checks
//
// An equal machine type does not prove that one QEMU can load the state of another.
// [SaveCrossHostCompatState] therefore saves a paused machine with the guest's devices, and
// [LoadCrossHostCompatState] loads that state on another host into a QEMU that executes no guest
// code.
//
//   - A check never touches a guest. It has its own memory, disks, sockets and UUID, and is not
//     reachable over the network.
//   - A check leaves nothing behind, whatever its result. Its QEMU dies with the agent, and its
//     files are private and temporary.
//   - The CPUs are compared feature by feature. QEMU ignores the CPU when it loads a state, so a
//     guest could otherwise lose instructions.
//   - Each half of a check ends within [CompatCheckTimeout].
//
// # Output buffering
//
// [OutputBuffer] holds the frames that a guest sends until its partner has the checkpoint that covers
// them, so that a failover never rolls back anything a client has seen. QEMU's filter-redirector,
// which is added to and removed from the running guest, passes each outgoing frame to the agent
// over one socket and reads it back over another. QEMU cannot filter a NIC with vhost-net, so the
// kernel diverts its frames instead (network.Divert). Incoming frames bypass the buffer.
//
//   - No frame leaves by another path. If the agent dies, the frames are dropped and the guest's TCP
//     retransmits them.
//   - A frame belongs to the first checkpoint taken after it was sent. It leaves when that
//     checkpoint or a later one is released, or after [OutputBuffer.PassThrough] has declared a
//     rollback impossible.
//   - Frames leave a host in order, and at most once. The host that resumes a checkpoint may repeat its
//     TCP frames; see [OutputBuffer.FramesToReplay].
//   - Memory use is limited: excess frames are dropped, as by a congested switch.
//
// # Resource usage
//
// [ProcFS] and [ReadGuestUsage] report the counters of the kernel and of QEMU for the host, a
// guest's process, its disks and its NICs. Nothing is estimated: a value without a counter is
// omitted.
package vm
