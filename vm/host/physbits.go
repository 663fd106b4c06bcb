package host

import (
	"bufio"
	"fmt"
	"os"
	"strings"
	"sync"
)

// PhysBits returns this host's physical address width, or 0 if it is unknown.
var PhysBits = sync.OnceValue(func() (bits int) {
	file, err := os.Open("/proc/cpuinfo")
	if err != nil {
		return 0
	}
	defer file.Close()
	for lines := bufio.NewScanner(file); lines.Scan(); {
		if key, value, _ := strings.Cut(lines.Text(), ":"); strings.TrimSpace(key) == "address sizes" {
			_, _ = fmt.Sscan(value, &bits) // bits stays 0 on error
			break
		}
	}
	return bits
})
