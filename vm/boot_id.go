package vm

import (
	"os"
	"strings"
)

// HostBootID returns the kernel's unique ID for this boot of the host, or "" if it is unavailable.
func HostBootID() string {
	data, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return ""
	}
	return strings.TrimSpace(string(data))
}
