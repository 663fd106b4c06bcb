package guard

import "golang.org/x/sys/unix"

const architecture = unix.AUDIT_ARCH_X86_64

// older are second names of calls that are refused.
var older = []uint32{unix.SYS_SYMLINK, unix.SYS_LINK, unix.SYS_MKNOD}
