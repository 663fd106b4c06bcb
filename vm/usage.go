package vm

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/procfs"

	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// clockTick is the unit of CPU times in /proc (USER_HZ). It is the same on all Linux architectures
// on which QEMU runs guests.
const clockTick = time.Second / 100

// ProcFS reads counters from /proc and /sys under Root. The zero value reads those of this
// host.
type ProcFS struct{ Root string }

func (s ProcFS) path(name string) string { return filepath.Join("/", s.Root, name) }

// ProcessUsage is the resource usage of a process.
type ProcessUsage struct {
	CPU      time.Duration // total for all threads since the start
	Resident int64         // current resident memory, in bytes
}

// ProcessUsage returns the resource usage of the process pid.
func (s ProcFS) ProcessUsage(pid int) (p ProcessUsage, err error) {
	stat, err := os.ReadFile(s.path(fmt.Sprintf("/proc/%d/stat", pid)))
	if err != nil {
		return p, err
	}
	_, rest, _ := bytes.Cut(stat[bytes.LastIndexByte(stat, ')')+1:], []byte(" ")) // the command name may contain any character
	fields := strings.Fields(string(rest))
	const user, system, resident = 11, 12, 21 // indexes of utime, stime and rss; the slice starts at field 3 of /proc/PID/stat
	if len(fields) <= resident {
		return p, fmt.Errorf("process %d: malformed stat line: %q", pid, stat)
	}
	var numbers [3]int64
	for i, at := range []int{user, system, resident} {
		if numbers[i], err = strconv.ParseInt(fields[at], 10, 64); err != nil {
			return p, fmt.Errorf("process %d: %w", pid, err)
		}
	}
	return ProcessUsage{CPU: time.Duration(numbers[0]+numbers[1]) * clockTick, Resident: numbers[2] * int64(os.Getpagesize())}, nil
}

// NICStats holds the counters of a network interface since its creation.
type NICStats struct {
	ReceivedBytes, SentBytes     int64
	ReceivedPackets, SentPackets int64
	Errors, Dropped              int64 // both directions
}

// SwapDirections swaps the sent and received counters, which turns a tap's counters into the guest's.
func (c NICStats) SwapDirections() NICStats {
	c.ReceivedBytes, c.SentBytes = c.SentBytes, c.ReceivedBytes
	c.ReceivedPackets, c.SentPackets = c.SentPackets, c.ReceivedPackets
	return c
}

// NICStats returns the counters of all network interfaces, including taps, by name. It reads the
// single file /proc/net/dev, whereas /sys would need eight files per interface.
func (s ProcFS) NICStats() map[string]NICStats {
	nics := map[string]NICStats{}
	if proc, err := procfs.NewFS(s.path("/proc")); err == nil {
		table, _ := proc.NetDev() // an error yields an empty result
		for name, n := range table {
			nics[name] = NICStats{
				ReceivedBytes: int64(n.RxBytes), SentBytes: int64(n.TxBytes), ReceivedPackets: int64(n.RxPackets), SentPackets: int64(n.TxPackets),
				Errors: int64(n.RxErrors + n.TxErrors), Dropped: int64(n.RxDropped + n.TxDropped),
			}
		}
	}
	return nics
}

// GuestNetworkBytes returns the bytes sent and received by all NICs of a guest running on this host.
// known is false if a NIC has no tap.
func GuestNetworkBytes(s specs.Spec) (sent, received int64, known bool) {
	return guestNetworkBytes(s, ProcFS{}.NICStats())
}

func guestNetworkBytes(s specs.Spec, hostNICs map[string]NICStats) (sent, received int64, known bool) {
	for i := range s.NICs {
		tap, ok := hostNICs[s.TapName(i)]
		if !ok {
			return 0, 0, false
		}
		nic := tap.SwapDirections()
		sent, received = sent+nic.SentBytes, received+nic.ReceivedBytes
	}
	return sent, received, true
}

// HostUsage holds the host's counters since boot, and its current memory and temperature readings.
type HostUsage struct {
	CPUs      int
	Busy      time.Duration // summed over all CPUs, including guests
	IOWait    time.Duration // idle with disk I/O outstanding
	Stolen    time.Duration // taken by the hypervisor under this host
	Memory    int64
	Available int64 // bytes of Memory that are available
	// MemoryPressure is the fraction of the last ten seconds in which a task stalled on memory
	// (PSI), or nil if the kernel does not report it.
	MemoryPressure *float64
	// Celsius is the temperature of the hottest sensor, or nil if there is no sensor.
	Celsius *float64
	NICs    map[string]NICStats // physical interfaces only
}

// HostUsage returns the resource usage of the host. It parses only the lines of /proc/stat and
// /proc/meminfo that it needs, whereas procfs rejects a whole file for one odd counter.
func (s ProcFS) HostUsage() (h HostUsage, err error) {
	proc, err := procfs.NewFS(s.path("/proc"))
	if err != nil {
		return h, err
	}
	if err := cmp.Or(s.readCPUTimes(&h), s.readMemory(&h)); err != nil {
		return h, err
	}
	h.Celsius, h.NICs = s.celsius(), s.physicalNICs()
	if pressure, err := proc.PSIStatsForResource("memory"); err == nil && pressure.Some != nil {
		h.MemoryPressure = new(pressure.Some.Avg10 / 100)
	}
	return h, nil
}

func (s ProcFS) readCPUTimes(h *HostUsage) error {
	stat, err := os.ReadFile(s.path("/proc/stat"))
	for line := range strings.Lines(string(stat)) {
		if times, isTotal := strings.CutPrefix(line, "cpu "); isTotal {
			var user, nice, system, idle, iowait, irq, softirq, steal time.Duration // in ticks; user and nice include guest time
			if _, err := fmt.Sscan(times, &user, &nice, &system, &idle, &iowait, &irq, &softirq, &steal); err != nil {
				return fmt.Errorf("%s has a malformed line: %q", s.path("/proc/stat"), line)
			}
			h.Busy, h.IOWait, h.Stolen = (user+nice+system+irq+softirq)*clockTick, iowait*clockTick, steal*clockTick
		} else if strings.HasPrefix(line, "cpu") {
			h.CPUs++
		}
	}
	return err
}

func (s ProcFS) readMemory(h *HostUsage) error {
	meminfo, err := os.ReadFile(s.path("/proc/meminfo"))
	wanted := map[string]*int64{"MemTotal:": &h.Memory, "MemAvailable:": &h.Available}
	for line := range strings.Lines(string(meminfo)) {
		if fields := strings.Fields(line); len(fields) > 1 && wanted[fields[0]] != nil {
			kibibytes, _ := strconv.ParseInt(fields[1], 10, 64) // 0 means unknown
			*wanted[fields[0]] = kibibytes << 10
		}
	}
	return err
}

func (s ProcFS) celsius() (hottest *float64) {
	sensors, _ := filepath.Glob(s.path("/sys/class/hwmon/hwmon*/temp*_input"))
	zones, _ := filepath.Glob(s.path("/sys/class/thermal/thermal_zone*/temp"))
	for _, path := range append(sensors, zones...) {
		data, err := os.ReadFile(path)
		if err != nil {
			continue
		}
		thousandths, err := strconv.ParseInt(strings.TrimSpace(string(data)), 10, 64)
		const minValid, maxValid = 1000, 150_000 // a disconnected sensor reports arbitrary values
		if err != nil || thousandths < minValid || thousandths > maxValid {
			continue
		}
		if degrees := float64(thousandths) / 1000; hottest == nil || degrees > *hottest {
			hottest = &degrees
		}
	}
	return hottest
}

// physicalNICs returns the counters of the interfaces that have a device, which excludes bridges
// and taps.
func (s ProcFS) physicalNICs() map[string]NICStats {
	nics, all := map[string]NICStats{}, s.NICStats()
	devices, _ := filepath.Glob(s.path("/sys/class/net/*/device"))
	for _, path := range devices {
		name := filepath.Base(filepath.Dir(path))
		if stats, ok := all[name]; ok {
			nics[name] = stats
		}
	}
	return nics
}

// GuestUsage is the resource usage of a guest since it started on this host.
type GuestUsage struct {
	ProcessUsage
	Disks      []DiskStats
	DiskSample *DiskStatsSample // the sample that Disks comes from
	NICs       []*NICStats      // from the guest's side; nil for a NIC without a tap
}

// ReadGuestUsage returns the guest's resource usage. hostNICs holds the counters of all host
// interfaces. If cached is not nil and covers the guest's current disks, it is used instead of
// querying QEMU.
func ReadGuestUsage(ctx context.Context, m *Machine, hostNICs map[string]NICStats, cached *DiskStatsSample) (usage GuestUsage, err error) {
	if usage.ProcessUsage, err = (ProcFS{}).ProcessUsage(m.Guard().QEMUPID()); err != nil {
		return usage, err
	}
	spec := m.Spec()
	for i := range spec.NICs {
		var nic *NICStats
		if stats, ok := hostNICs[spec.TapName(i)]; ok {
			stats = stats.SwapDirections()
			nic = &stats
		}
		usage.NICs = append(usage.NICs, nic)
	}
	var devices []string
	for i := range spec.Disks {
		devices = append(devices, fmt.Sprintf("vd%d", spec.DiskSlotNumber(i)))
	}
	if cached == nil || !slices.Equal(cached.devices, devices) {
		cached = &DiskStatsSample{QueriedAt: time.Now(), devices: devices}
		if cached.stats, err = queryDiskStats(ctx, m.Monitor(), devices); err != nil {
			return usage, err
		}
	}
	usage.Disks, usage.DiskSample = cached.stats, cached
	return usage, nil
}

// DiskStats holds the I/O counters of one disk of a guest.
type DiskStats struct {
	ReadBytes, WrittenBytes        int64
	Reads, Writes, Flushes         int64
	ReadTime, WriteTime, FlushTime time.Duration // summed over all requests
	Failed                         int64
}

// DiskStatsSample holds the counters of a guest's disks from one query of QEMU.
type DiskStatsSample struct {
	QueriedAt time.Time
	devices   []string
	stats     []DiskStats
}

// queryDiskStats returns QEMU's I/O counters for the disks with the given device IDs.
func queryDiskStats(ctx context.Context, monitor qmp.Executor, disks []string) ([]DiskStats, error) {
	var devices []struct {
		Device string `json:"qdev"`
		Stats  struct {
			ReadBytes     int64 `json:"rd_bytes"`
			WrittenBytes  int64 `json:"wr_bytes"`
			Reads         int64 `json:"rd_operations"`
			Writes        int64 `json:"wr_operations"`
			Flushes       int64 `json:"flush_operations"`
			ReadTime      int64 `json:"rd_total_time_ns"`
			WriteTime     int64 `json:"wr_total_time_ns"`
			FlushTime     int64 `json:"flush_total_time_ns"`
			FailedReads   int64 `json:"failed_rd_operations"`
			FailedWrites  int64 `json:"failed_wr_operations"`
			FailedFlushes int64 `json:"failed_flush_operations"`
		} `json:"stats"`
	}
	if err := monitor.Execute(ctx, "query-blockstats", nil, &devices); err != nil {
		return nil, fmt.Errorf("query QEMU's disk statistics: %w", err)
	}
	stats := make([]DiskStats, len(disks))
	for i, disk := range disks {
		for _, device := range devices {
			if s := device.Stats; strings.Contains("/"+device.Device+"/", "/"+disk+"/") {
				stats[i] = DiskStats{
					ReadBytes: s.ReadBytes, WrittenBytes: s.WrittenBytes, Reads: s.Reads, Writes: s.Writes, Flushes: s.Flushes,
					ReadTime: time.Duration(s.ReadTime), WriteTime: time.Duration(s.WriteTime), FlushTime: time.Duration(s.FlushTime),
					Failed: s.FailedReads + s.FailedWrites + s.FailedFlushes,
				}
			}
		}
	}
	return stats, nil
}
