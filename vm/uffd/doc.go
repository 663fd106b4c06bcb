// Package uffd tracks dirty pages of guest RAM from outside QEMU, using userfaultfd write
// protection on QEMU's own mapping of the RAM file.
//
// A userfaultfd belongs to the address space that created it. The guard therefore injects the
// system call into QEMU before the guest first runs ([InjectIntoProcess]) and keeps the descriptor.
// Any process that holds the descriptor can then issue its ioctls. The agent gets a duplicate and
// runs a [DirtyPageTracker].
//
// A self-test selects one of two modes ([SupportedMode]):
//   - Async: the kernel resolves write faults itself, and PAGEMAP_SCAN lists the written pages.
//   - Sync: the writer blocks while an agent thread records the page and unprotects it.
//
// Invariants:
//   - Collect write-protects every page it reports before it returns. A caller that reads the page
//     afterwards therefore learns of every later write. A page that CollectExcept spares stays dirty instead.
//   - Peek does not change protection, so an abandoned checkpoint loses no dirty pages.
//   - Memory that the guest has never touched is not protected and costs nothing.
//   - A page stays dirty until a Collect finds no read in flight into it, because direct I/O writes
//     past the page tables. This requires that QEMU reads with blocking system calls (aio=threads).
//   - Other writes that bypass QEMU's page tables are not tracked: pwrite to the file, punched holes,
//     vhost-user and VFIO.
package uffd
