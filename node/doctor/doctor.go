package doctor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/ha"
	"vmctl/store/mounts"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/host"
	"vmctl/vm/network"
	"vmctl/vm/specs"
	"vmctl/vm/uffd"
	"vmctl/vm/watchdog"
)

// Grade is the severity of a finding.
type Grade string

// Values of Grade. GradeWarning is a warning; only GradeFailure prevents running or protecting guests.
const (
	GradeOK      Grade = "ok"
	GradeWarning Grade = "weak"
	GradeFailure Grade = "BAD"
)

// Finding is the result of one check: what was checked, what was found, and what to do about it.
type Finding struct {
	Grade   Grade  `json:"grade"`
	Subject string `json:"subject"`
	Found   string `json:"found"`
	Advice  string `json:"advice,omitempty"`
}

// ExamineHost runs all checks and returns their findings. guests are those that this host must be able to run.
func ExamineHost(ctx context.Context, guests ...specs.Spec) []Finding {
	kvm := checkKVM(ctx)
	accel := specs.AccelTCG
	if kvm.Grade == GradeOK {
		accel = specs.AccelKVM
	}

	findings := append([]Finding{checkQEMU()}, checkGuestHardware(ctx, accel, guests)...)
	return append(findings,
		kvm, checkCPULevel(accel),
		checkUEFI(vm.CheckUEFIInstalled(true)), checkSwtpm(), checkSmartctl(), checkSATATrim(), checkSATACommits(),
		checkMemory(), checkShm(), checkSwap(), checkTun(), checkSwtpmProfile("/"),
		checkMACFilter(network.CheckNICFilterSupport()), checkBridgeFirewall("/proc/sys/net/bridge", network.BridgesBlockedByFirewall),
		checkNATFilter(vm.CheckNATFilterSupport()), checkBridgePorts("/sys/class/net"), checkSpanningTree("/sys/class/net"),
		checkDirtyTracking(uffd.SupportedMode()), checkLeaseBackstop(guard.CheckBackstop()), checkWatchdog("/dev/watchdog"), checkClock(),
	)
}

func checkQEMU() Finding {
	host, err := vm.ProbeHost(specs.AccelTCG)
	if err != nil {
		return Finding{GradeFailure, "QEMU", oneLine(err),
			"apt install --no-install-recommends qemu-system-x86 qemu-utils seabios, or dnf install qemu-kvm qemu-img seabios-bin"}
	}
	return Finding{GradeOK, "QEMU", host.QEMU + ", " + host.Firmware, ""}
}

func oneLine(err error) string { return strings.ReplaceAll(err.Error(), "\n", "; ") }

// kvmProbeTimeout is how long the KVM probe may take on a busy host.
const kvmProbeTimeout = 20 * time.Second

// checkKVM is OK only if guests get KVM.
func checkKVM(ctx context.Context) Finding {
	hostInfo, err := vm.ProbeHost(specs.AccelTCG)
	if err != nil {
		return Finding{GradeWarning, "KVM", "not tested, because QEMU is incomplete", "fix QEMU first"}
	}
	found, err := host.ProbeKVM(ctx, hostInfo.QEMU, hostInfo.Firmware, kvmProbeTimeout)
	switch {
	case err != nil:
		return Finding{GradeWarning, "KVM", "not tested: " + oneLine(err), "fix the problem, then run `vmctl doctor` again"}
	case found.Pending:
		return Finding{GradeWarning, "KVM", "has not answered yet: " + found.Reason,
			"this host may be too busy; the agent retries automatically, and new guests wait for the result; run `vmctl doctor` again when the load is lower"}
	case found.Accel != host.KVM:
		return Finding{GradeWarning, "KVM", found.Reason,
			"guests run slowly, because QEMU emulates their CPUs; enable virtualization in the BIOS or UEFI, " +
				"load kvm_intel or kvm_amd, stop other hypervisors such as VirtualBox, or use a physical host"}
	}
	return Finding{GradeOK, "KVM", found.Reason, ""}
}

func checkMemory() Finding {
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err != nil {
		return Finding{GradeWarning, "memory", err.Error(), "the kernel does not report its memory; use a newer kernel"}
	}
	return Finding{GradeOK, "memory", fmt.Sprintf("%d MiB, %d CPUs", uint64(info.Totalram)*uint64(info.Unit)>>20, runtime.NumCPU()), ""}
}

func checkShm() Finding {
	if fs, err := mounts.Statfs("/dev/shm"); err != nil || !fs.IsTmpfs() {
		return Finding{GradeFailure, "/dev/shm", "is not a tmpfs",
			"vmctl stores guest RAM there; mount a tmpfs there, or give the agent another one with --ram-dir"}
	}
	if setting, _ := os.ReadFile("/sys/kernel/mm/transparent_hugepage/shmem_enabled"); strings.Contains(string(setting), "[deny]") {
		return Finding{GradeWarning, "/dev/shm", "has no huge pages",
			"guests run slower under KVM; write `never` to /sys/kernel/mm/transparent_hugepage/shmem_enabled, which leaves the choice to each tmpfs"}
	}
	return Finding{GradeOK, "/dev/shm", "is a tmpfs; the agent mounts its own below it for guest RAM", ""}
}

func checkSwap() Finding {
	data, err := os.ReadFile("/proc/swaps")
	if err == nil && strings.Count(string(data), "\n") > 1 {
		return Finding{GradeWarning, "swap", "is on", "if guest memory is swapped out, pauses are longer; run `swapoff -a`, or give the host more memory"}
	}
	return Finding{GradeOK, "swap", "is off", ""}
}

func checkTun() Finding {
	file, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	if err != nil {
		return Finding{GradeWarning, "tap devices", err.Error(), "run `modprobe tun`; without it, guests can only use `--nic user`"}
	}
	file.Close()
	return Finding{GradeOK, "tap devices", "/dev/net/tun opens", ""}
}

// checkMACFilter reports whether this host can load the eBPF filter that keeps guests from spoofing
// MAC addresses. err is the result of the attempt.
func checkMACFilter(err error) Finding {
	if err != nil {
		return Finding{GradeWarning, "MAC filter", "cannot be loaded: " + oneLine(err),
			"a guest starts here only if its NICs have `filter: off` and no other restriction, " +
				"and a guest with vhost-net cannot switch to ft while it runs; run vmctl as root, on a kernel with eBPF, outside a container that forbids it"}
	}
	return Finding{GradeOK, "MAC filter", "can be loaded", ""}
}

func checkNATFilter(err error) Finding {
	if err != nil {
		return Finding{GradeWarning, "NAT filter", "cannot be installed: " + oneLine(err),
			"a guest behind NAT starts here only with host-access=on; run vmctl as root, on a kernel with eBPF for cgroup v2, " +
				"outside a container that forbids it"}
	}
	return Finding{GradeOK, "NAT filter", "can be installed", ""}
}

// checkBridgeFirewall reports the bridges whose traffic the host's firewall definitely blocks. If
// it finds none, it reports whether the firewall sees bridged traffic at all, according to the
// sysctl files in dir.
func checkBridgeFirewall(dir string, blockedBridges func() ([]string, error)) Finding {
	if blocked, err := blockedBridges(); err == nil && len(blocked) > 0 {
		return Finding{GradeFailure, "bridges", "this host's firewall drops traffic across " + strings.Join(blocked, ", "),
			"guests on the bridge are unreachable; " + network.FirewallUnblockAdvice(blocked[0])}
	}
	for _, setting := range []string{"bridge-nf-call-iptables", "bridge-nf-call-ip6tables"} {
		if data, err := os.ReadFile(filepath.Join(dir, setting)); err == nil && strings.TrimSpace(string(data)) != "0" {
			return Finding{GradeWarning, "bridges", "this host's firewall filters bridged traffic (net.bridge." + setting + ")",
				"if its forward policy is drop, as with Docker, guests on a bridge are unreachable; " +
					"allow their traffic, for example with `iptables -I FORWARD -i br0 -o br0 -j ACCEPT`"}
		}
	}
	return Finding{GradeOK, "bridges", "the firewall does not filter bridged traffic", ""}
}

// checkBridgePorts lists the bridges among the interfaces in dir. It warns only if no bridge has a
// port, because the NAT bridges of libvirt and Docker normally have none.
func checkBridgePorts(dir string) Finding {
	const subject = "bridge ports"
	portDirs, _ := filepath.Glob(filepath.Join(dir, "*", "brif"))
	if len(portDirs) == 0 {
		return Finding{GradeOK, subject, "this host has no bridge, so guests can use only --nic user", ""}
	}
	var bridges []string
	connected := false
	for _, portDir := range portDirs {
		ports, _ := os.ReadDir(portDir)
		connected = connected || len(ports) > 0
		bridges = append(bridges, fmt.Sprintf("%s has %d", filepath.Base(filepath.Dir(portDir)), len(ports)))
	}
	if !connected {
		return Finding{GradeWarning, subject, strings.Join(bridges, ", "),
			"guests cannot reach the LAN through a bridge without ports; add the host's NIC to the bridge, and check the NIC's name with `ip link`"}
	}
	return Finding{GradeOK, subject, strings.Join(bridges, ", "), ""}
}

// maxHarmlessSTPDelay is the longest delay by the Spanning Tree Protocol that is not reported. A
// booting guest can be without a network for this long.
const maxHarmlessSTPDelay = 5 * time.Second

// checkSpanningTree reports a bridge among the interfaces in dir that delays new ports for too
// long. With STP, a port spends one forward delay listening and another learning.
func checkSpanningTree(dir string) Finding {
	const subject = "spanning tree"
	settings, _ := filepath.Glob(filepath.Join(dir, "*", "bridge", "stp_state"))
	for _, path := range settings {
		state, err := os.ReadFile(path)
		delay, delayErr := os.ReadFile(filepath.Join(filepath.Dir(path), "forward_delay"))
		if err != nil || delayErr != nil || strings.TrimSpace(string(state)) == "0" {
			continue
		}
		hundredths, _ := strconv.Atoi(strings.TrimSpace(string(delay)))
		if wait := 2 * time.Duration(hundredths) * 10 * time.Millisecond; wait > maxHarmlessSTPDelay {
			name := filepath.Base(filepath.Dir(filepath.Dir(path)))
			return Finding{GradeWarning, subject, fmt.Sprintf("guests that boot on %s have no network for %v", name, wait),
				fmt.Sprintf("if this bridge is not part of a network loop, disable STP: `ip link set %s type bridge stp_state 0`, "+
					"and in netplan `parameters: {stp: false}`, or `nmcli connection modify %s bridge.stp no`", name, name)}
		}
	}
	return Finding{GradeOK, subject, "no bridge delays new guests", ""}
}

// checkDirtyTracking reports how checkpoints will find a guest's dirty pages on this host. mode and
// err are the result of probing the kernel's userfaultfd support.
func checkDirtyTracking(mode uffd.WriteFaultMode, err error) Finding {
	const subject = "dirty pages"
	if scope, _ := os.ReadFile("/proc/sys/kernel/yama/ptrace_scope"); err == nil && strings.TrimSpace(string(scope)) == "3" {
		err = errors.New("kernel.yama.ptrace_scope is 3, which keeps the guard from creating a userfaultfd in QEMU")
	}
	if err == nil && runtime.GOARCH != "amd64" {
		err = errors.New("tracking is implemented for x86-64 hosts only")
	}
	switch {
	case err != nil:
		return Finding{GradeWarning, subject, "hashing: " + oneLine(err),
			"every checkpoint pauses a guest for about 0.2 s per GiB in use, divided by the number of cores; run vmctl as root on Linux 6.1 or later"}
	case mode == uffd.Sync:
		return Finding{GradeWarning, subject, "uffd-sync: the first write to a page after a checkpoint waits for the agent", uffd.NewerKernelAdvice}
	}
	return Finding{GradeOK, subject, "uffd-async: the kernel tracks them", ""}
}

func checkLeaseBackstop(unsupported error) Finding {
	if unsupported != nil {
		return Finding{GradeWarning, "lease backstop", oneLine(unsupported),
			"the kernel cannot stop a guest while vmctl's processes hang; run vmctl as root, and allow it perf_event_open, bpf and pidfd_getfd"}
	}
	return Finding{GradeOK, "lease backstop", "the kernel stops a guest whose lease has expired", ""}
}

// checkWatchdog reports whether vmctl can use a watchdog device. It does not open the device,
// because that would arm it.
func checkWatchdog(device string) Finding {
	if _, err := os.Stat(device); err != nil {
		return Finding{GradeWarning, "watchdog", "no device found",
			"nothing resets this host if its kernel hangs; " +
				"load the driver of the board, ipmi_watchdog or softdog with a file in /etc/modules-load.d, " +
				"and set `watchdog: " + device + "` in /etc/vmctl/vmctl.yaml"}
	}
	return watchdogFinding(device, watchdog.InspectDevice(device))
}

func watchdogFinding(device string, info watchdog.DeviceInfo) Finding {
	found := device + ", " + cmp.Or(info.Identity, "unknown driver")
	if info.Identity == "Software Watchdog" {
		found += " (softdog: cannot reset a kernel that hangs with interrupts off)"
	}
	lease := watchdog.ShortestSafeLease(info.MinTimeout, ha.DefaultLeaseTiming().MaxGuestStopTime)
	found += fmt.Sprintf(", minimum timeout %v, needs leases of at least %v", info.MinTimeout, lease)
	switch {
	case info.NoWayOut:
		return Finding{GradeWarning, "watchdog", found + ", cannot be disarmed",
			"after a protected guest ran here, the device must be fed until the host shuts down, " +
				"else it resets the host; load the driver with nowayout=0"}
	case lease > ha.DefaultLeaseTiming().Lease && !info.Active:
		return Finding{GradeWarning, "watchdog", found,
			fmt.Sprintf("to use it, set `watchdog: %s` in /etc/vmctl/vmctl.yaml and run `vmctl ha timing %v`; "+
				"with a shorter lease it resets this host too late", device, lease)}
	case info.Active:
		return Finding{GradeOK, "watchdog", found + ", armed", "if another program feeds it, such as systemd (RuntimeWatchdogSec=), vmctl cannot use it"}
	}
	return Finding{GradeOK, "watchdog", found,
		"vmctl can use it to reset this host when nothing else can stop a guest: set `watchdog: " + device + "` in /etc/vmctl/vmctl.yaml"}
}

func checkClock() Finding {
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &now); err != nil {
		return Finding{GradeFailure, "clock", "CLOCK_BOOTTIME: " + err.Error(), "leases need it; use a newer kernel"}
	}
	return Finding{GradeOK, "clock", "CLOCK_BOOTTIME works", ""}
}

const (
	swtpmRules     = "/usr/share/vmctl/swtpm.apparmor"
	swtpmSiteRules = "/etc/apparmor.d/local/usr.bin.swtpm"
)

// checkSwtpmProfile reports whether AppArmor keeps swtpm from the files of vmctl's guests. root is the
// directory that has /sys, /etc and /usr.
func checkSwtpmProfile(root string) Finding {
	const subject = "AppArmor"
	read := func(path string) string {
		data, _ := os.ReadFile(filepath.Join(root, path)) // a missing file has no rules
		return "\n" + string(data)
	}
	profiles := read("/sys/kernel/security/apparmor/profiles")
	if !strings.Contains(profiles, "\nswtpm (enforce)") && !strings.Contains(profiles, "\n/usr/bin/swtpm (enforce)") {
		return Finding{GradeOK, subject, "does not confine swtpm", ""}
	}
	for line := range strings.Lines(read(swtpmSiteRules)) {
		line, _, _ = strings.Cut(strings.Replace(line, "#include", "include", 1), "#")
		included := strings.Contains(line, swtpmRules) && read(swtpmRules) != "\n"
		if copied := strings.Contains(line, "/t-") && strings.Contains(line, "/tpm.sock"); included || copied {
			return Finding{GradeOK, subject, "lets swtpm use the files of vmctl's guests", ""}
		}
	}
	return Finding{GradeWarning, subject, "confines swtpm without vmctl's rules, so guests with a TPM may not start",
		"add the line `include if exists \"" + swtpmRules + "\"` to " + swtpmSiteRules +
			", and run `apparmor_parser -r /etc/apparmor.d/usr.bin.swtpm`; vmctl's package has that file"}
}

// checkCPULevel reports the x86-64 level that this host can give a new guest, and whether vhost-net
// is available.
func checkCPULevel(accel string) Finding {
	host, _ := vm.ProbeHost(specs.AccelTCG) // checkQEMU reports any error
	qemu, _ := host.Capabilities.ProbeIfChanged()
	return cpuLevelFinding(qemu, accel)
}

func cpuLevelFinding(qemu specs.QEMUCapabilities, accel string) Finding {
	const subject = "guest CPU"
	switch {
	case !qemu.CPUSupportFor(accel).FeaturesKnown():
		return Finding{GradeWarning, subject, "QEMU does not report its CPU features", "new guests get x86-64-v2, on which RHEL 10 does not boot"}
	case accel != specs.AccelKVM:
		return Finding{GradeOK, subject, "up to " + qemu.TCG.HighestPSABILevel() + ", emulated", ""}
	case !qemu.Vhost:
		found := fmt.Sprintf("up to %s (%s), but %s cannot be opened", qemu.KVM.HighestPSABILevel(), qemu.KVM.Vendor, host.VhostDevice)
		return Finding{GradeWarning, subject, found, "guests' NICs are slower without vhost-net; run `modprobe vhost_net`"}
	}
	return Finding{GradeOK, subject, fmt.Sprintf("up to %s (%s), with vhost-net", qemu.KVM.HighestPSABILevel(), qemu.KVM.Vendor), ""}
}
