package sandbox

import "golang.org/x/sys/unix"

const auditArch = unix.AUDIT_ARCH_ARM

// Only the witness is built for 32-bit ARM, and it starts no QEMU.
var deniedLegacySyscalls, legacyOpenSyscalls []uint32
