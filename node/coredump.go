package node

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// DisableCoreDumps keeps the memory of this process and of its later children, such as QEMU and etcd, out of core dumps,
// which are written outside the state directory. The hard limit stays, so that root can enable them for one process.
func DisableCoreDumps() error {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_CORE, &limit); err != nil {
		return err
	}
	limit.Cur = 0
	// The kernel ignores the limit when it pipes a dump to a program. The filter applies then too.
	return errors.Join(unix.Setrlimit(unix.RLIMIT_CORE, &limit), os.WriteFile("/proc/self/coredump_filter", []byte("0"), 0))
}
