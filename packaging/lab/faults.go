package lab

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// setLink sets the host's switch port "up" or "down".
func (h *Host) setLink(ctx context.Context, state string) error {
	return runScript(ctx, []string{"ip -n " + h.lab.switchNS() + " link set p" + h.Name + " " + state})
}

// UnplugNetwork disconnects the host from the test network, as if its cable were pulled.
func (h *Host) UnplugNetwork(ctx context.Context) error { return h.setLink(ctx, "down") }

// PlugNetwork reconnects the host to the test network.
func (h *Host) PlugNetwork(ctx context.Context) error { return h.setLink(ctx, "up") }

// dropFrom drops all packets that arrive from another host.
func (h *Host) dropFrom(ctx context.Context, from *Host) error {
	h.commandMu.RLock()
	defer h.commandMu.RUnlock()
	return h.runInNamespace(ctx, "nft", "add table inet lab; add chain inet lab in { type filter hook input priority 0; }; add rule inet lab in ip saddr "+from.Addr+" drop")
}

// DropPacketsFrom drops all packets that arrive from another host, in that direction only, until
// Lab.HealFaults is called.
func (h *Host) DropPacketsFrom(ctx context.Context, from *Host) error { return h.dropFrom(ctx, from) }

// LimitBandwidth limits the host's link to the given bits per second in each direction.
func (h *Host) LimitBandwidth(ctx context.Context, bitsPerSecond int) error {
	h.commandMu.RLock()
	defer h.commandMu.RUnlock()
	// The burst size covers at least one millisecond of traffic. A smaller token bucket does not
	// reach its rate. It also makes the kernel split TCP segments into small packets, which costs
	// CPU time that hosts and guests need.
	shape := fmt.Sprintf(" root tbf rate %dbit burst %d latency 500ms", bitsPerSecond, max(32<<10, bitsPerSecond/8/1000))
	return runScript(ctx, []string{
		"tc -n " + h.lab.switchNS() + " qdisc replace dev p" + h.Name + shape,
		"tc -n " + h.ns + " qdisc replace dev eth0" + shape,
	})
}

// RemoveBandwidthLimit undoes LimitBandwidth.
func (h *Host) RemoveBandwidthLimit(ctx context.Context) error {
	h.commandMu.RLock()
	defer h.commandMu.RUnlock()
	for ns, dev := range map[string]string{h.lab.switchNS(): "p" + h.Name, h.ns: "eth0"} {
		out, err := exec.CommandContext(ctx, "tc", "-n", ns, "qdisc", "show", "dev", dev).Output()
		if err != nil {
			return fmt.Errorf("look at %s of host %s: %w", dev, h.Name, err)
		}
		if !strings.Contains(string(out), "tbf") {
			continue
		}
		if err := runScript(ctx, []string{"tc -n " + ns + " qdisc del dev " + dev + " root"}); err != nil {
			return err
		}
	}
	return nil
}

// StateDir returns the host's state directory, which survives a power cut.
func (h *Host) StateDir() string {
	if h.Name == "w" {
		return h.dir
	}
	return filepath.Join(h.dir, "s")
}

// Process is a process running on a host.
type Process struct {
	PID  int
	Args []string
}

// IsKind reports whether the process is of the given kind: "qemu", or a vmctl subcommand such as
// "node", "witness" or "guard".
func (p Process) IsKind(kind string) bool {
	if kind == "qemu" {
		return strings.Contains(filepath.Base(p.Args[0]), "qemu-system")
	}
	return len(p.Args) > 1 && p.Args[1] == kind
}

// SignalProcess sends s to a single process. It refuses PIDs 0 and 1, which result from failed
// lookups: QEMUPID returns 0 if there is no QEMU, and ParentPID returns 1 if a QEMU's guard has
// exited. kill(2) with PID 0 would signal the test's own process group.
func SignalProcess(pid int, s syscall.Signal) error {
	if pid <= 1 {
		return fmt.Errorf("send signal %d: the process was not found (PID %d)", s, pid)
	}
	if err := syscall.Kill(pid, s); err != nil {
		return fmt.Errorf("send signal %d to process %d: %w", s, pid, err)
	}
	return nil
}

// IsStoppedBySignal reports whether every thread of a process is stopped by a signal.
func IsStoppedBySignal(pid int) bool {
	tasks, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid))
	if err != nil || len(tasks) == 0 {
		return false
	}
	for _, path := range tasks {
		data, err := os.ReadFile(path)
		text := string(data)
		if err != nil || !strings.HasPrefix(text[strings.LastIndexByte(text, ')')+1:], " T") {
			return false
		}
	}
	return true
}

// Processes returns all processes running on the host.
func (h *Host) Processes(context.Context) (list []Process, err error) {
	pids, err := h.pids(nil)
	for _, pid := range pids {
		line, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
		if err == nil && len(line) > 0 { // skip processes that have exited or are zombies
			list = append(list, Process{PID: pid, Args: strings.Split(strings.TrimRight(string(line), "\x00"), "\x00")})
		}
	}
	return list, err
}

// pids returns the processes in the host's network namespace. foreign is an optional cache of PIDs
// in other namespaces, which pids skips and extends. pids reads /proc instead of running `ip netns
// pids`, because the SplitBrainDetector calls it very often.
func (h *Host) pids(foreign map[int]bool) ([]int, error) {
	var own, other unix.Stat_t
	if err := unix.Stat(filepath.Join("/run/netns", h.ns), &own); err != nil {
		return nil, fmt.Errorf("network of host %s: %w", h.Name, err)
	}
	proc, err := os.Open("/proc")
	if err != nil {
		return nil, err
	}
	defer proc.Close()
	names, err := proc.Readdirnames(-1)
	if err != nil {
		return nil, fmt.Errorf("processes of host %s: %w", h.Name, err)
	}
	var pids []int
	for _, name := range names {
		pid, err := strconv.Atoi(name)
		if err != nil || foreign[pid] || unix.Stat("/proc/"+name+"/ns/net", &other) != nil {
			continue
		}
		if other.Ino == own.Ino && other.Dev == own.Dev {
			pids = append(pids, pid)
		} else if foreign != nil {
			foreign[pid] = true
		}
	}
	return pids, nil
}

// TapDevices returns the names of the host's tap devices.
func (h *Host) TapDevices(ctx context.Context) ([]string, error) {
	out, err := exec.CommandContext(ctx, "ip", "-n", h.ns, "-br", "link", "show", "type", "tun").Output()
	if err != nil {
		return nil, fmt.Errorf("tap devices of host %s: %w", h.Name, err)
	}
	var taps []string
	for line := range strings.Lines(string(out)) {
		taps = append(taps, strings.Fields(line)[0])
	}
	return taps, nil
}

// Hosts returns the nodes and then the witness, w.
func (l *Lab) Hosts() []*Host { return l.hosts() }

// GuestRAMDir returns the directory that holds the RAM files of the host's guests.
func (h *Host) GuestRAMDir() string { return h.ram }

// HasAgentExited reports whether the host's agent has exited. On the witness host, it reports on
// the witness process.
func (h *Host) HasAgentExited() bool {
	select {
	case <-h.exited:
		return true
	default:
		return false
	}
}
