// Package host reports what this host can offer guests: a working accelerator, CPU features, QEMU's
// machine types and devices, and free memory. It also checks that a saved guest is compatible with a
// host's CPU, and reads the part of a vCPU's state that QEMU does not save ([SynICPageReader]).
//
// # CPU compatibility
//
// QEMU only warns when it drops a feature that the host lacks, and it loads any saved state onto
// any CPU. A guest resumed that way would execute unsupported instructions. Every saved state
// therefore carries a [CPUID], which [CheckCPUCompatibility] compares before the state is loaded.
//
// # Accelerator detection
//
// Opening /dev/kvm does not prove that KVM works. If the host is itself a virtual machine, KVM may
// lack hardware support and emulate the guest's kernel one instruction at a time. That is much
// slower than TCG and fails at the first unknown instruction. On other hosts timer interrupts never
// arrive. In both cases a guest starts normally and then hangs.
//
// [ProbeKVM] therefore boots a tiny test guest (guest/guest.S) under KVM with the regular firmware.
// The guest enters long mode and exercises what an operating system does first: CPU identification,
// exceptions, page faults, timer interrupts, user mode and a second CPU, with 250 million
// instructions in between. The result is "kvm" only if the guest finishes in time with correct
// results, and otherwise "tcg" with a reason.
//
//   - When in doubt, the result is "tcg": a slow guest is better than one that hangs.
//   - A probe that got too little CPU time is inconclusive. Its result is pending, and an
//     [AccelDetector] retries with growing timeouts until the result is conclusive.
//   - A probe ends within its timeout whatever QEMU does, and leaves no process or file behind.
//   - Only conclusive results are cached, and only for one boot, kernel, QEMU and firmware. A
//     failure to start the guest is not cached, because KVM's modules may be loaded later or
//     another hypervisor may release the CPU.
//
// # QEMU capabilities
//
// A [QEMUProber] queries the installed QEMU for its machine types, devices and CPU models. These
// differ between distributions and versions, and a package upgrade can change them while the agent
// runs.
//
// # Memory
//
// [ProcAndSysFS.AvailableMemoryBytes] estimates how much can be allocated before the OOM killer
// acts. The estimate is MemAvailable from /proc/meminfo, capped by each enclosing cgroup's limit
// minus its usage, not counting reclaimable file cache.
//
// [CheckpointRAMBudget] uses that figure to decide which copies of guest RAM the host can afford.
// It does not know what the copies are for or how they are dropped, and its decisions depend only
// on the arguments of its methods. It evicts one copy at a time and admits no new copy that would
// use the reserve.
//
// See Documentation/filesystems/proc.rst, Documentation/admin-guide/cgroup-v2.rst and
// cgroup-v1/memory.rst in the Linux sources.
package host
