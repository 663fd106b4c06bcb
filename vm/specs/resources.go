package specs

import (
	"vmctl/vm/parse"
)

// Size is a number of bytes, written as "512M" or "1.5GiB".
type Size = parse.Size

// Units of Size.
const (
	KiB = parse.KiB
	MiB = parse.MiB
	GiB = parse.GiB
	TiB = parse.TiB
	PiB = parse.PiB
)

// ParseSize parses a size such as "512M", "1GiB", "1.5G" or "1048576".
func ParseSize(text string) (Size, error) { return parse.ByteSize(text) }

// RAMSize returns the size of the RAM that QEMU gives the machine. If that exceeds Spec.Memory, the
// balloon keeps the guest from using the difference.
func (s Spec) RAMSize() Size { return max(s.Memory, s.MaxMemory) }

// videoMemory is the size of the VGA's memory, enough for 1920x1200 in true colour.
const videoMemory = 16 * MiB

// VideoMemory returns the size of the guest's video memory, which QEMU allocates separately from
// guest RAM.
func (s Spec) VideoMemory() Size {
	if s.Display == DisplayVNC {
		return videoMemory
	}
	return 0
}

// MemoryFileSize returns the size of the file that backs the guest's RAM. After the RAM, which QEMU
// maps, the file holds a copy of the video memory as of the last checkpoint.
func (s Spec) MemoryFileSize() Size { return s.RAMSize().Add(s.VideoMemory()) }

// ResourceRequirements is the amount of host resources that a guest needs.
type ResourceRequirements struct {
	Memory      Size // guest RAM plus QEMU's overhead
	TmpfsMemory Size // the part of Memory that is a file on tmpfs
	CPUs        int
}

// Estimates of QEMU's own memory use. QEMU with a small guest was measured at about 55 MB, plus
// page tables and I/O buffers. TCG adds its translation cache.
const (
	qemuOverhead = 128 * MiB
	TCGCacheSize = 256 * MiB
)

// ResourceRequirements returns the maximum host resources that the guest uses. RAM counts in full
// although its file is sparse, because the guest may write all of it. Video memory counts twice:
// once in QEMU and once in the memory file.
func (s Spec) ResourceRequirements() ResourceRequirements {
	memory := s.MemoryFileSize().Add(s.VideoMemory()).Add(qemuOverhead).Add(s.RAMSize() / 256)
	if s.Accel != AccelKVM {
		memory = memory.Add(TCGCacheSize)
	}
	return ResourceRequirements{Memory: memory, TmpfsMemory: s.MemoryFileSize(), CPUs: s.CPUs}
}

// Limits holds the resource limits of a guest. A zero field means no limit.
type Limits struct {
	CPU       float64    `yaml:"cpu,omitempty" json:"cpu,omitempty" msgpack:"cpu,omitempty"`                      // quota, in CPUs
	CPUWeight int        `yaml:"cpu_weight,omitempty" json:"cpu_weight,omitempty" msgpack:"cpu_weight,omitempty"` // the default is 100
	Memory    parse.Size `yaml:"memory,omitempty" json:"memory,omitempty" msgpack:"memory,omitempty"`             // includes QEMU's overhead and page cache
	// IORead and IOWrite are in bytes per second for all disks together. NetRate is in bytes per
	// second for each NIC and direction.
	IORead  parse.Size `yaml:"io_read,omitempty" json:"io_read,omitempty" msgpack:"io_read,omitempty"`
	IOWrite parse.Size `yaml:"io_write,omitempty" json:"io_write,omitempty" msgpack:"io_write,omitempty"`
	NetRate parse.Size `yaml:"net_rate,omitempty" json:"net_rate,omitempty" msgpack:"net_rate,omitempty"`
}

// IsZero reports whether no limit is set.
func (l Limits) IsZero() bool { return l == Limits{} }

// check returns the problems with the limits, for a guest that needs minMemory. hasNonBridgeNIC is
// set if the guest has a NIC that is not on a bridge, and so cannot be rate-limited.
func (l Limits) check(minMemory parse.Size, hasNonBridgeNIC bool) (problems Problems) {
	add := func(key string, wrong bool, format string, args ...any) {
		if wrong {
			problems.AddAt("limits."+key, "limits "+key+" "+format, args...)
		}
	}
	add("cpu", l.CPU != 0 && !(l.CPU >= 0.1 && l.CPU <= 1024), "%v: use 0.1 to 1024 CPUs, or 0 for no limit", l.CPU)
	add("cpu_weight", l.CPUWeight < 0 || l.CPUWeight > 10000, "%d: use 1 to 10000; the default is 100", l.CPUWeight)
	add("memory", l.Memory != 0 && l.Memory < minMemory, "%v: the guest and its QEMU need %dM, and would be killed with less", l.Memory, (minMemory+1<<20-1)>>20)
	for i, rate := range []parse.Size{l.IORead, l.IOWrite, l.NetRate} {
		field := []string{"io_read", "io_write", "net_rate"}[i]
		add(field, rate != 0 && (rate < 64<<10 || rate > 16<<30), "%v: use 64K to 16G bytes a second, or 0 for no limit", rate)
	}
	add("net_rate", l.NetRate != 0 && hasNonBridgeNIC, "applies only to NICs on a bridge or a network")
	return problems
}
