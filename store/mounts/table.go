package mounts

import (
	"bytes"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/moby/sys/mountinfo"
)

// Mount is one line of /proc/PID/mountinfo, with its paths unescaped.
type Mount = mountinfo.Info

// Table lists mounts in the kernel's order, in which a mount follows those that it hides.
type Table []*Mount

// Read returns the mounts of this process. Unlike mountinfo.GetMounts, it does not depend on the
// calling thread's mount namespace.
func Read() (Table, error) { return readFile("/proc/self/mountinfo") }

// ReadProcess returns the mounts of another process, with paths relative to that process's root.
func ReadProcess(pid int) (Table, error) { return readFile(fmt.Sprintf("/proc/%d/mountinfo", pid)) }

func readFile(path string) (Table, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	return Parse(text), nil
}

// Parse parses the content of a mountinfo file. It skips a malformed line, for which the library would reject all.
func Parse(text []byte) (table Table) {
	for line := range bytes.Lines(text) {
		if parsed, err := mountinfo.GetMountsFromReader(bytes.NewReader(line), nil); err == nil {
			table = append(table, parsed...)
		}
	}
	return table
}

// IsMountPoint reports whether something is mounted at exactly this path.
func (t Table) IsMountPoint(path string) bool {
	return slices.ContainsFunc(t, func(m *Mount) bool { return m.Mountpoint == path })
}

// Holding returns the mount that holds an absolute path without symbolic links. If the table has
// none, as in a chroot, the result has only the mount point "/".
func (t Table) Holding(path string) Mount {
	holder := Mount{Mountpoint: "/"}
	for _, m := range t {
		if strings.HasPrefix(path+"/", strings.TrimSuffix(m.Mountpoint, "/")+"/") && len(m.Mountpoint) >= len(holder.Mountpoint) {
			holder = *m
		}
	}
	return holder
}
