package sandbox

import "golang.org/x/sys/unix"

const auditArch = unix.AUDIT_ARCH_X86_64

// deniedLegacySyscalls are the pre-*at variants of calls in deniedSyscalls.
var deniedLegacySyscalls = []uint32{unix.SYS_SYMLINK, unix.SYS_LINK, unix.SYS_MKNOD}

// legacyOpenSyscalls are what musl calls instead of openat.
var legacyOpenSyscalls = []uint32{unix.SYS_OPEN}
