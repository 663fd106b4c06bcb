package vm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/coreos/go-systemd/v22/dbus"
	godbus "github.com/godbus/dbus/v5"

	"vmctl/vm/network"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// ApplyResourceLimits applies the resource limits and balloon size of newSpec to a
// running machine. A limit that is set in neither spec is skipped, so the host need not support it.
func ApplyResourceLimits(ctx context.Context, m *Machine, oldSpec, newSpec specs.Spec) (err error) {
	l, old := newSpec.Limits, oldSpec.Limits
	if l.CPU+old.CPU != 0 || l.CPUWeight+old.CPUWeight != 0 || l.Memory+old.Memory != 0 {
		pid := m.Guard().QEMUPID()
		if l.Memory != 0 && newSpec.MaxMemory == 0 { // a balloon moves pages into the cgroup, where a lowered limit would kill QEMU
			l.Memory -= specs.Size(ramOutsideCgroupOf(pid, m.layout.RAMPath()))
		}
		err = applyCgroup(ctx, l, pid)
	}
	if l.IORead+l.IOWrite+old.IORead+old.IOWrite != 0 {
		var disks []string
		for i := range newSpec.Disks {
			if device := DiskThrottleID(newSpec, i); device != "" {
				disks = append(disks, device)
			}
		}
		err = errors.Join(err, throttleDisks(ctx, m.Monitor(), l, disks))
	}
	if l.NetRate+old.NetRate != 0 {
		for i := range newSpec.NICs {
			err = errors.Join(err, network.SetTapRateLimit(newSpec.TapName(i), int64(l.NetRate)))
		}
	}
	if newSpec.MaxMemory != 0 {
		err = errors.Join(err, m.Monitor().Execute(ctx, "balloon", qmpObject{"value": int64(newSpec.Memory)}, nil))
	}
	return err
}

// throttleDisks applies the I/O limits to the given QEMU devices, as one throttle group.
func throttleDisks(ctx context.Context, monitor qmp.Executor, l specs.Limits, devices []string) error {
	for _, id := range devices {
		if err := monitor.Execute(ctx, "block_set_io_throttle", ioThrottleArguments(l, id), nil); err != nil {
			return fmt.Errorf("throttle its disks: %w", err)
		}
	}
	return nil
}

// ioThrottleArguments returns the block_set_io_throttle arguments for one device.
func ioThrottleArguments(l specs.Limits, device string) map[string]any {
	args := map[string]any{"id": device, "bps": 0, "bps_rd": int64(l.IORead), "bps_wr": int64(l.IOWrite), "iops": 0, "iops_rd": 0, "iops_wr": 0}
	if l.IORead+l.IOWrite != 0 {
		args["group"] = "disks"
	}
	return args
}

const (
	cgroupRoot   = "/sys/fs/cgroup"
	cgroupPrefix = "vmctl-guest-"
	// cpuQuotaPeriod is the period of the cgroup's CPU quota, in microseconds. It is short because
	// a QEMU that has used up its quota stalls until the next period, which prolongs a checkpoint
	// pause.
	cpuQuotaPeriod = 20000
)

// cgroup is the control group of a process for one controller.
type cgroup struct {
	dir     string
	unified bool
}

func cgroupOf(pid int, controller string) (g cgroup, err error) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", pid))
	for line := range strings.Lines(string(text)) {
		switch fields := strings.SplitN(strings.TrimSpace(line), ":", 3); {
		case len(fields) != 3:
		case slices.Contains(strings.Split(fields[1], ","), controller):
			return cgroup{dir: filepath.Join(cgroupRoot, controller, fields[2])}, nil
		case fields[1] == "":
			g = cgroup{filepath.Join(cgroupRoot, fields[2]), true}
		}
	}
	if err == nil && g.dir == "" {
		err = fmt.Errorf("this kernel has no control group for %s", controller)
	}
	return g, err
}

// set writes alternating file names and values to the cgroup.
func (g cgroup) set(pairs ...any) error {
	for pair := range slices.Chunk(pairs, 2) {
		file, err := os.OpenFile(filepath.Join(g.dir, fmt.Sprint(pair[0])), os.O_WRONLY, 0)
		if err != nil {
			return err
		}
		_, err = fmt.Fprint(file, pair[1])
		if err := errors.Join(err, file.Close()); err != nil {
			return err
		}
	}
	return nil
}

func (g cgroup) isGuestGroup() bool { return strings.HasPrefix(filepath.Base(g.dir), cgroupPrefix) }

// guestParent returns the cgroup under which to create the cgroup for a QEMU that is now in g. With
// cgroup v2 that is the parent of a non-root g, because a cgroup cannot contain both processes and
// child cgroups.
func (g cgroup) guestParent() cgroup {
	if g.isGuestGroup() || g.unified && g.dir != cgroupRoot {
		g.dir = filepath.Dir(g.dir)
	}
	return g
}

// applyCgroup applies the CPU and memory limits to the process pid.
func applyCgroup(ctx context.Context, l specs.Limits, pid int) error {
	var err error
	if unit := systemdUnitOf(pid); unit != "" {
		err = setUnitProperties(ctx, l, unit)
	} else {
		quota, weight := int64(l.CPU*cpuQuotaPeriod), cmp.Or(l.CPUWeight, 100)
		err = errors.Join(
			setCgroupLimits(pid, "cpu", l.CPU != 0 || l.CPUWeight != 0,
				[]any{"cpu.max", fmt.Sprint(cgroupMax(quota), " ", cpuQuotaPeriod), "cpu.weight", weight},
				[]any{"cpu.cfs_period_us", cpuQuotaPeriod, "cpu.cfs_quota_us", cmp.Or(quota, -1), "cpu.shares", weight * 1024 / 100}),
			setCgroupLimits(pid, "memory", l.Memory != 0,
				[]any{"memory.max", cgroupMax(int64(l.Memory))},
				[]any{"memory.limit_in_bytes", cmp.Or(int64(l.Memory), -1)}))
	}
	if err != nil {
		return fmt.Errorf("limit its CPU and memory: %w", err)
	}
	return nil
}

func cgroupMax(n int64) string {
	if n == 0 {
		return "max"
	}
	return strconv.FormatInt(n, 10)
}

// setCgroupLimits moves pid to its own cgroup and writes the settings for cgroup v2 or v1. It is
// used when the guest has no systemd unit.
func setCgroupLimits(pid int, controller string, wanted bool, v2, v1 []any) error {
	g, err := cgroupOf(pid, controller)
	if !wanted && !g.isGuestGroup() {
		return nil
	}
	if err != nil {
		return err
	}
	settings := v1
	if g = g.guestParent(); g.unified {
		if settings = v2; wanted {
			err = g.set("cgroup.subtree_control", "+"+controller)
		}
	}
	g.dir = filepath.Join(g.dir, cgroupPrefix+strconv.Itoa(pid))
	if err = cmp.Or(err, os.MkdirAll(g.dir, 0o755), g.set(append(settings, "cgroup.procs", pid)...)); !wanted && errors.Is(err, os.ErrNotExist) {
		return nil
	}
	return err
}

// RemoveStaleCgroups removes the cgroups of QEMU processes that have exited.
func RemoveStaleCgroups() {
	for _, controller := range []string{"cpu", "memory"} {
		g, err := cgroupOf(os.Getpid(), controller)
		if err == nil {
			removeStaleCgroupsIn(g.guestParent().dir)
		}
	}
	removeNATCgroups()
}

func removeStaleCgroupsIn(parent string) {
	entries, _ := os.ReadDir(parent)
	for _, entry := range entries {
		if pid, ok := strings.CutPrefix(entry.Name(), cgroupPrefix); ok && !strings.HasSuffix(pid, ".service") {
			if _, err := os.Stat("/proc/" + pid); err != nil {
				_ = os.Remove(filepath.Join(parent, entry.Name())) // on failure, the call after the next QEMU exit tries again
			}
		}
	}
}

// systemdUnitOf returns the name of the guest's systemd service, or "" if it has none.
func systemdUnitOf(pid int) string {
	g, _ := cgroupOf(pid, "name=systemd")
	if g.isGuestGroup() && strings.HasSuffix(g.dir, ".service") {
		return filepath.Base(g.dir)
	}
	return ""
}

// setUnitProperties applies the limits through systemd. The guard shares the cgroup, but the CPU
// quota does not apply to its real-time threads.
func setUnitProperties(ctx context.Context, l specs.Limits, unit string) error {
	systemd, err := dbus.NewWithContext(ctx)
	if err != nil {
		return err
	}
	defer systemd.Close()
	var properties []dbus.Property
	for name, value := range map[string]uint64{
		"CPUQuotaPerSecUSec": uint64(l.CPU * 1e6), "CPUQuotaPeriodUSec": cpuQuotaPeriod, "CPUWeight": uint64(l.CPUWeight), "MemoryMax": uint64(l.Memory),
	} {
		properties = append(properties, dbus.Property{Name: name, Value: godbus.MakeVariant(cmp.Or(value, math.MaxUint64))})
	}
	return systemd.SetUnitPropertiesContext(ctx, unit, true, properties...)
}
