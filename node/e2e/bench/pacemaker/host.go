package pacemaker

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/e2e/container"
	"vmctl/node/e2e/lab"
)

// host returns the container for a lab host, with its root file system and the shared directory.
func (p *Pair) host(h *lab.Host) *container.Host {
	return &container.Host{Host: h, RootFS: p.tree, Binds: []string{p.sharedDir + ":" + sharedMount}}
}

// PowerOn boots a host.
func (p *Pair) PowerOn(ctx context.Context, h *lab.Host) error {
	return p.power.set(h.Name, true, func() error { return p.host(h).Boot(ctx) })
}

// PowerCut powers a host off without warning.
func (p *Pair) PowerCut(ctx context.Context, h *lab.Host) error {
	return p.power.set(h.Name, false, func() error { return h.PowerCut(ctx) })
}

// FenceOps returns the power-off requests that fence agents made after the given time.
func (p *Pair) FenceOps(after time.Time) []FenceOp { return p.power.fenceOpsAfter(after) }

// SetTiming changes the corosync timing while one host is powered off. The running host reloads the
// configuration immediately; the other host reads it at boot.
func (p *Pair) SetTiming(ctx context.Context, on *lab.Host, timing Timing) error {
	if err := p.writeConfig(timing); err != nil {
		return err
	}
	if out, err := p.run(ctx, on, "corosync-cfgtool", "-R"); err != nil {
		return fmt.Errorf("reload the corosync configuration: %w: %s", err, out)
	}
	return nil
}

// run runs a command inside a host.
func (p *Pair) run(ctx context.Context, h *lab.Host, args ...string) (string, error) {
	return p.host(h).Run(ctx, args...)
}

// QEMUStartTime returns when the guest's QEMU process on a host was started.
func (p *Pair) QEMUStartTime(ctx context.Context, h *lab.Host) (time.Time, error) {
	pid := h.ActiveQEMUPID(ctx, GuestUUID)
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return time.Time{}, fmt.Errorf("the guest's QEMU on %s: %w", h.Name, err)
	}
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	const startTime, hertz = 19, 100
	ticks, err := strconv.ParseInt(fields[startTime], 10, 64)
	if err != nil {
		return time.Time{}, err
	}
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &now); err != nil {
		return time.Time{}, err
	}
	return time.Now().Add(time.Duration(ticks)*time.Second/hertz - time.Duration(now.Nano())), nil
}

// Journal returns the last lines of a host's systemd journal.
func (p *Pair) Journal(ctx context.Context, h *lab.Host, lines int) string {
	out, _ := p.run(ctx, h, "journalctl", "--no-pager", "-n", strconv.Itoa(lines))
	return out
}
