package host

import (
	"bufio"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
)

// defaultPhysBits is the physical address width that QEMU gives a guest on any host. It is too wide
// for many small servers, which have only 39 bits: newer firmware maps PCI devices at the top of
// the guest's address space.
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

// WithPhysBits limits a CPU model to a host's physical address width, unless the model already sets
// a width.
func WithPhysBits(model string, bits int) string {
	parts := strings.Split(model, ",")
	sets := func(flag string) bool { return strings.Contains(propertyOf(flag), "phys-bits") }
	if bits == 0 || bits >= defaultPhysBits || parts[0] == "host" || slices.ContainsFunc(parts[1:], sets) {
		return model
	}
	return fmt.Sprintf("%s,phys-bits=%d", model, bits)
}

// WithPhysBits limits a CPU model to the smallest physical address width among the hosts.
func (t CPUTarget) WithPhysBits(model string) string {
	bits := defaultPhysBits
	for _, s := range t.Hosts {
		if s.PhysBits != 0 {
			bits = min(bits, s.PhysBits)
		}
	}
	return WithPhysBits(model, bits)
}
