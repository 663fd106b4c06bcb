// Package host chooses a guest's CPU model and checks that a saved guest fits a host's CPU.
//
// A spec always holds a model that QEMU understands. Names such as x86-64-v3 are expanded once,
// when the guest is created or changed, so the model is the same on both hosts and after an upgrade.
//
// QEMU drops a feature that the host lacks with only a warning, and loads any state into any CPU.
// A guest that was resumed there would execute instructions that are gone, so every saved state
// carries a [CPUID], which is compared before the state is loaded.
//
// # Accel (files accel*.go)
//
// This part finds out whether KVM runs guests on this host.
//
// That /dev/kvm opens proves nothing. On a host that is a virtual machine itself,
// KVM may have no hardware below it, and then emulates the guest's kernel one
// instruction at a time: much slower than QEMU's own translator (TCG), and only
// until it meets an instruction it does not know. On others a timer interrupt
// never comes. A guest hangs there after promising well.
//
// So Prove runs a tiny guest of our own (guest/guest.S) under KVM, started by the
// firmware as real guests are. It enters long mode and does what an operating
// system does first: identification, exceptions, page faults, timer interrupts,
// user mode, a second CPU, and a quarter of a billion instructions in between.
// Only a guest that comes to its end, in time and with every result right, makes
// the verdict "kvm". Everything else makes it "tcg", with the reason.
//
// # Invariants
//
//   - a doubt is a "tcg": slow guests are better than guests that hang;
//   - a trial that had no time to end is no answer: its result is pending, and a
//     Finder tries again, longer each time, until KVM has answered;
//   - a trial ends within its bound, whatever QEMU does, and leaves neither a process
//     nor a file;
//   - only an answer is kept, for one boot, kernel, QEMU and firmware. That no guest came
//     to run is none: KVM's modules may be loaded later, and another hypervisor may let go
//     of the CPU.
//
// The package knows nothing of specs, guests of users, or how they are started.
//
// # Offer (files offer*.go)
//
// This part asks the installed QEMU what it has for guests: machine types, devices and
// CPU models. Distributions and versions differ, and an upgrade changes it under the agent.
//
// # Headroom (files headroom*.go)
//
// This part tells how much memory this host can still give to whoever asks
// for it next, before the kernel has to end a process for lack of it.
//
// That is what the kernel estimates (MemAvailable of /proc/meminfo: free, and what
// it can take back from its caches), and less where a control group above this
// process has a bound: the group's limit without what is in use there, apart from
// files that can be written out and dropped.
//
// And it decides, by that, which copies of guests' memory this host can afford
// (Budget). It must not know what the copies are for, or how one is given up.
//
// Invariants: what is decided depends on what Look and Room are given alone; one copy
// is given up at a time, and none begun that would use up the reserve.
//
// Sources: Linux, Documentation/filesystems/proc.rst,
// Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/memory.rst.
package host
