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

// ignoreHostPhysBits is the flag that gives a guest the same width with every QEMU. RHEL's builds and the model
// "max" turn host-phys-bits on, which overrides both phys-bits and defaultPhysBits with the host's width.
const ignoreHostPhysBits = "host-phys-bits=off"

// LimitPhysBits limits a CPU model to a host's physical address width, unless the model already sets
// a width.
func LimitPhysBits(cpuModel string, hostPhysBits int) string {
	parts := strings.Split(cpuModel, ",")
	sets := func(flag string) bool {
		return strings.Contains(propertyOf(flag), "phys-bits") && flag != ignoreHostPhysBits
	}
	if hostPhysBits == 0 || hostPhysBits >= defaultPhysBits || parts[0] == "host" || slices.ContainsFunc(parts[1:], sets) {
		return cpuModel
	}
	return fmt.Sprintf("%s,phys-bits=%d", cpuModel, hostPhysBits)
}

// LimitPhysBits gives a CPU model a physical address width that all hosts have, unless the model asks for
// the width of its host. The default width is not spelled out, because QEMU refuses phys-bits for a 32-bit CPU.
func (t ClusterCPUs) LimitPhysBits(cpuModel string) string {
	if name, _, _ := strings.Cut(cpuModel, ","); name != "host" && !setsHostPhysBits(cpuModel) {
		cpuModel += "," + ignoreHostPhysBits
	}
	hostPhysBits := defaultPhysBits
	for _, s := range t.Hosts {
		if s.PhysBits != 0 {
			hostPhysBits = min(hostPhysBits, s.PhysBits)
		}
	}
	return LimitPhysBits(cpuModel, hostPhysBits)
}

func setsHostPhysBits(cpuModel string) bool {
	return slices.ContainsFunc(strings.Split(cpuModel, ","), func(flag string) bool { return strings.HasPrefix(propertyOf(flag), "host-phys-bits") })
}

// KeepStoredModel returns the CPU model of a guest that has the model stored, and whose user has requested a
// model that was completed to chosen. A guest from before ignoreHostPhysBits keeps its hardware if its user
// merely repeats a request, as `vmctl apply` does. Only AutoCPU, or the flag itself, adds the flag alone.
func KeepStoredModel(stored, requested, chosen string) string {
	choosesAnew := requested == "" || strings.EqualFold(requested, AutoCPU) || setsHostPhysBits(requested)
	if !choosesAnew && strings.Replace(chosen, ","+ignoreHostPhysBits, "", 1) == stored {
		return stored
	}
	return chosen
}
