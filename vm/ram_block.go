package vm

import (
	"fmt"
	"os"
	"strings"
)

// ramBlockAlignment is the alignment of QEMU's RAM blocks in its address space.
const ramBlockAlignment = 2 << 20

// ramBlocksOfSize returns the addresses at which a QEMU process may have a private RAM block of the given size. It serves for a
// block that the guest has not mapped, of which QEMU 7.2 tells nothing. QEMU follows each block with a guard page, so the kernel
// lists it as a mapping of its own.
func ramBlocksOfSize(pid int, size int64) ([]int64, error) {
	maps, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
	if err != nil {
		return nil, err
	}

	var addresses []int64
	var previous processMapping
	for line := range strings.Lines(string(maps)) {
		next := parseMapping(line)
		isBlock := previous.inode == 0 && previous.permissions == "rw-p" && previous.start%ramBlockAlignment == 0
		isGuarded := next.start == previous.end && next.permissions == "---p"
		if isBlock && isGuarded && previous.end-previous.start == size {
			addresses = append(addresses, previous.start)
		}
		previous = next
	}
	return addresses, nil
}

// processMapping is a line of /proc/PID/maps.
type processMapping struct {
	start, end  int64
	permissions string
	inode       uint64
}

// parseMapping returns the zero value for a mapping in the kernel's half of the address space.
func parseMapping(line string) processMapping {
	var m processMapping
	var offset, device string
	_, err := fmt.Sscanf(line, "%x-%x %s %s %s %d", &m.start, &m.end, &m.permissions, &offset, &device, &m.inode)
	if err != nil {
		return processMapping{}
	}
	return m
}
