package durable

import (
	"os"

	"golang.org/x/sys/unix"

	"vmctl/store/mounts"
)

// BypassNFSCache switches a file on NFS to direct I/O, which needs no alignment there. Each child process
// closes its copy of the descriptor, and NFS flushes dirty pages on every close. With a dead server, starting
// any program would therefore freeze the whole agent.
func BypassNFSCache(file *os.File) {
	if fs, err := mounts.Fstatfs(file); err != nil || !fs.IsNFS() {
		return
	}
	if flags, err := unix.FcntlInt(file.Fd(), unix.F_GETFL, 0); err == nil {
		_, _ = unix.FcntlInt(file.Fd(), unix.F_SETFL, flags|unix.O_DIRECT) // the file still works if this fails
	}
}
