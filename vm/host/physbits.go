package host

import (
	"bufio"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
)

// defaultPhysBits is the physical address width that QEMU gives a guest on any host. Many small
// servers have only 39 bits. A guest with 40 bits fails there, because newer firmware maps PCI
// devices at the top of the guest's address space.
const defaultPhysBits = 40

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

// LimitPhysBits limits a CPU model to a host's physical address width, unless the model already sets
// a width.
func LimitPhysBits(cpuModel string, hostPhysBits int) string {
	parts := strings.Split(cpuModel, ",")
	sets := func(flag string) bool { return strings.Contains(propertyOf(flag), "phys-bits") }
	if hostPhysBits == 0 || hostPhysBits >= defaultPhysBits || parts[0] == "host" || slices.ContainsFunc(parts[1:], sets) {
		return cpuModel
	}
	return fmt.Sprintf("%s,phys-bits=%d", cpuModel, hostPhysBits)
}

// LimitPhysBits limits a CPU model to the smallest physical address width among the hosts.
func (t ClusterCPUs) LimitPhysBits(cpuModel string) string {
	hostPhysBits := defaultPhysBits
	for _, s := range t.Hosts {
		if s.PhysBits != 0 {
			hostPhysBits = min(hostPhysBits, s.PhysBits)
		}
	}
	return LimitPhysBits(cpuModel, hostPhysBits)
}
