package vm

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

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

// HostUsage returns the resource usage of the host.
func (s ProcFS) HostUsage() (h HostUsage, err error) {
	stat, err := os.ReadFile(s.path("/proc/stat"))
	if err != nil {
		return h, err
	}
	for line := range strings.Lines(string(stat)) {
		name, rest, _ := strings.Cut(line, " ")
		if !strings.HasPrefix(name, "cpu") {
			break
		}
		if name != "cpu" {
			h.CPUs++
			continue
		}
		const user, nice, system, idle, iowait, irq, softirq, steal = 0, 1, 2, 3, 4, 5, 6, 7 // user and nice include guest time
		times, err := parseTicks(rest)
		if err != nil || len(times) <= steal {
			return h, fmt.Errorf("%s has a malformed line: %q", s.path("/proc/stat"), line)
		}
		h.Busy = times[user] + times[nice] + times[system] + times[irq] + times[softirq]
		h.IOWait, h.Stolen = times[iowait], times[steal]
	}
	memory, err := os.ReadFile(s.path("/proc/meminfo"))
	if err != nil {
		return h, err
	}
	h.Memory, h.Available = meminfoBytes(string(memory), "MemTotal:"), meminfoBytes(string(memory), "MemAvailable:")
	h.MemoryPressure, h.Celsius, h.NICs = s.memoryPressure(), s.celsius(), s.physicalNICs()
	return h, nil
}

func parseTicks(text string) (times []time.Duration, err error) {
	for _, field := range strings.Fields(text) {
		n, err := strconv.ParseInt(field, 10, 64)
		if err != nil {
			return nil, err
		}
		times = append(times, time.Duration(n)*clockTick)
	}
	return times, nil
}

func meminfoBytes(text, key string) int64 {
	_, rest, _ := strings.Cut(text, key)
	fields := strings.Fields(rest[:min(len(rest), 80)])
	if len(fields) == 0 {
		return 0
	}
	n, _ := strconv.ParseInt(fields[0], 10, 64)
	return n << 10
}

// memoryPressure parses the kernel's pressure stall information, such as "some avg10=1.53
// avg60=...".
func (s ProcFS) memoryPressure() *float64 {
	data, err := os.ReadFile(s.path("/proc/pressure/memory"))
	if err != nil {
		return nil
	}
	_, rest, _ := strings.Cut(string(data), "some avg10=")
	value, _, _ := strings.Cut(rest, " ")
	percent, err := strconv.ParseFloat(value, 64)
	if err != nil {
		return nil
	}
	part := percent / 100
	return &part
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
