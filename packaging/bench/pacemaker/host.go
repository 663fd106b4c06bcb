package pacemaker

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/packaging/lab"
	"vmctl/packaging/lab/container"
)

// host returns the container for a lab host, with its root file system and the shared directory.
func (p *Cluster) host(h *lab.Host) *container.Host {
	return &container.Host{Host: h, RootFS: p.tree, Binds: []string{p.sharedDir + ":" + sharedMount}}
}

// PowerOn boots a host.
func (p *Cluster) PowerOn(ctx context.Context, h *lab.Host) error {
	return p.power.set(h.Name, true, func() error { return p.host(h).Boot(ctx) })
}

// PowerCut powers a host off without warning.
func (p *Cluster) PowerCut(ctx context.Context, h *lab.Host) error {
	return p.power.set(h.Name, false, func() error { return h.PowerCut(ctx) })
}

// FenceRequests returns the power-off requests that fence agents made after the given time.
func (p *Cluster) FenceRequests(after time.Time) []FenceRequest { return p.power.fenceOpsAfter(after) }

// SetCorosyncTiming changes the corosync timing while one host is powered off. The running host
// reloads the configuration immediately; the other host reads it at boot.
func (p *Cluster) SetCorosyncTiming(ctx context.Context, runningHost *lab.Host, timing CorosyncTiming) error {
	if err := p.writeConfig(timing); err != nil {
		return err
	}
	if out, err := p.run(ctx, runningHost, "corosync-cfgtool", "-R"); err != nil {
		return fmt.Errorf("reload the corosync configuration: %w: %s", err, out)
	}
	return nil
}

// run runs a command inside a host.
func (p *Cluster) run(ctx context.Context, h *lab.Host, args ...string) (string, error) {
	return p.host(h).RunCommand(ctx, args...)
}

// QEMUStartTime returns when the guest's QEMU process on a host was started.
func (p *Cluster) QEMUStartTime(ctx context.Context, h *lab.Host) (time.Time, error) {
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

// JournalTail returns the last lines of a host's systemd journal.
func (p *Cluster) JournalTail(ctx context.Context, h *lab.Host, lines int) string {
	out, _ := p.run(ctx, h, "journalctl", "--no-pager", "-n", strconv.Itoa(lines))
	return out
}
