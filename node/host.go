package node

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/vm"
	"vmctl/vm/host"
)

// probeHost detects the host's QEMU, memory and accelerator.
func (n *Node) probeHost(ctx context.Context) (err error) {
	if n.host, err = vm.ProbeHost(strings.TrimPrefix(n.config.Accel, vm.AccelAuto)); err != nil {
		return fmt.Errorf("this host cannot run guests yet: %w", err)
	}
	n.memory = n.host.Memory
	guests, reserve, err := n.config.memoryLimits(n.memory)
	if err != nil {
		return err
	}
	n.host.Memory = guests
	if err := n.initMemoryBudget(reserve); err != nil {
		return err
	}
	if n.host.Accel == "" {
		path := filepath.Join(n.config.StateDir, "accel.json")
		if n.accel, err = host.DetectAccel(ctx, path, n.host.QEMU, n.host.Firmware, n.log); err != nil {
			return fmt.Errorf("test whether KVM works on this host: %w", err)
		}
	}
	n.qemuVersion = qemuVersion(n.host.QEMU)
	return nil
}

var qemuVersionPattern = regexp.MustCompile(`version (\d[\w.]*)`)

// qemuVersion returns QEMU's version for display, or "unknown" if it cannot be determined.
func qemuVersion(program string) string {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	out, err := exec.CommandContext(ctx, program, "--version").Output()
	if found := qemuVersionPattern.FindSubmatch(out); err == nil && found != nil {
		return string(found[1])
	}
	return "unknown"
}

// accelerator returns whether guests on this host use KVM or emulation. The result is provisional
// while the agent is still testing whether KVM works.
func (n *Node) accelerator() host.AccelProbeResult {
	if n.accel == nil {
		return host.AccelProbeResult{Accel: n.host.Accel}
	}
	return n.accel.LatestResult()
}

// accelProbeTimeout limits how long guest creation waits for the KVM probe.
const accelProbeTimeout = 30 * time.Second

// waitForAccelerator is like accelerator, but waits for a pending KVM probe.
func (n *Node) waitForAccelerator(ctx context.Context) host.AccelProbeResult {
	if n.accel == nil {
		return n.accelerator()
	}
	return n.accel.WaitForResult(ctx, accelProbeTimeout)
}

// watchAccelerator records a warning if guests must be emulated, and repeats the KVM probe until
// its result is conclusive.
func (n *Node) watchAccelerator(ctx context.Context) {
	if n.accel == nil {
		return
	}
	warnEmulated := func(found host.AccelProbeResult) {
		n.journal.Record(events.Warning, "no-kvm", "", "guests run slowly, because QEMU must emulate the CPU: "+found.Reason)
	}
	first := n.accel.LatestResult()
	switch {
	case first.Pending:
		n.journal.Record(events.Warning, "kvm-silent", "", "the KVM probe has no result yet and will be repeated: "+first.Reason)
	case first.Accel == host.TCG:
		warnEmulated(first)
	}
	if !first.Pending && !first.Passing {
		return
	}
	n.accel.ProbeUntilConclusive(ctx)
	switch found := n.accel.LatestResult(); {
	case found.Accel == host.KVM:
		n.journal.Record(events.Info, "kvm-works", "", "KVM works: "+found.Reason)
	case first.Pending && !found.Pending:
		warnEmulated(found)
	}
}
