package node

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"vmctl/node/service/hardware"
	"vmctl/vm"
	"vmctl/vm/host"
	"vmctl/vm/specs"
)

// probedHost is what the agent finds out about its host at startup.
type probedHost struct {
	vm.Host     // its Memory is what guests may use
	totalMemory specs.Size
	qemuVersion string
	accelerator hardware.Accelerator
	budget      *host.CheckpointRAMBudget
}

// probeHost detects the host's QEMU, memory and accelerator.
func probeHost(ctx context.Context, config Config) (h probedHost, err error) {
	if h.Host, err = config.environment().ProbeHost(strings.TrimPrefix(config.Accel, specs.AccelAuto)); err != nil {
		return h, fmt.Errorf("this host cannot run guests yet: %w", err)
	}
	forGuests, reserve, err := config.memoryLimits(h.Memory)
	if err != nil {
		return h, err
	}
	h.totalMemory, h.Memory = h.Memory, forGuests
	available, err := host.ProcAndSysFS{}.AvailableMemoryBytes()
	if err != nil {
		return h, err
	}
	h.budget = host.NewCheckpointRAMBudget(int64(reserve))
	h.budget.UpdateAndPickCopyToEvict(time.Now(), available, nil)
	if h.accelerator.Chosen = h.Accel; h.Accel == "" {
		path := filepath.Join(config.StateDir, "accel.json")
		if h.accelerator.Detector, err = host.DetectAccel(ctx, path, h.QEMU, h.Firmware, config.Log); err != nil {
			return h, fmt.Errorf("test whether KVM works on this host: %w", err)
		}
	}
	h.qemuVersion = qemuVersion(h.QEMU)
	return h, nil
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
