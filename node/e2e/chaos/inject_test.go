//go:build long

package chaos

import (
	"context"
	"fmt"
	"sync"
	"syscall"
	"time"

	"vmctl/packaging/lab"
	"vmctl/packaging/lab/faultyfs"
)

// bootCause is a fault that may have terminated the guest, and so justifies a reboot.
type bootCause struct {
	at   time.Time
	host string // the host on which the guest may have been terminated; "" means any
	kind string
}

// injectBatch injects batch number n and waits until each of its faults has run for its duration.
func (c *chaos) injectBatch(n int, faults []fault) {
	c.mu.Lock()
	clear(c.batchKinds)
	c.mu.Unlock()
	_, node, _ := c.recorder.LastGuestStatus()
	c.logf("batch %d, guest on %s", n, node)
	var tasks sync.WaitGroup
	for _, f := range faults {
		time.Sleep(f.gap)
		f.host = c.resolveHost(f.host)
		tasks.Go(func() {
			hit, err := c.inject(c.t.Context(), f)
			if err != nil {
				c.violationf("%v could not be brought about: %v", f, err)
			}
			c.mu.Lock()
			defer c.mu.Unlock()
			if hit {
				c.hitsByKind[f.kind]++
				c.batchKinds[f.kind] = true
			}
		})
	}
	tasks.Wait()
}

// resolveHost returns the name of the host that currently has the role, judging by where the
// guest's network traffic comes from.
func (c *chaos) resolveHost(role string) string {
	_, node, _ := c.recorder.LastGuestStatus()
	switch {
	case role == "o":
		return node
	case role == "s":
		return map[string]string{"a": "b", "b": "a"}[node]
	}
	return role
}

// recordBootCause records that f may have terminated the guest just now.
func (c *chaos) recordBootCause(f fault) {
	c.mu.Lock()
	defer c.mu.Unlock()
	k := bootCause{at: time.Now(), host: f.host, kind: f.kind}
	if k.kind == "stop" {
		k.host = "" // either node forwards the command to the owner
	}
	c.causes = append(c.causes, k)
}

// allowBootDuring records that the guest may be terminated at any time until f has ended.
func (c *chaos) allowBootDuring(f fault) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for after := time.Duration(0); after <= f.duration; after += 500 * time.Millisecond {
		c.causes = append(c.causes, bootCause{at: time.Now().Add(after), kind: f.kind})
	}
}

// inject starts one fault and ends it after its duration. It reports whether the fault found a
// target.
func (c *chaos) inject(ctx context.Context, f fault) (hit bool, err error) {
	c.logf("  %v", f)
	h := c.hosts[f.host]
	if c.shared && f.kind != "migration" && f.kind != "direct-cable-cut" && f.kind != "kill-witness" { // with protection restart, a failover is a boot
		c.allowBootDuring(f)
	}
	switch f.kind {
	case "migration":
		ctx, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		if _, err = h.RunVmctl(ctx, "migrate", lab.GuestName); err != nil {
			c.logf("    refused: %v", err)
		}
		return err == nil, nil
	case "kill-agent", "kill-witness":
		return h.killAgent(syscall.SIGKILL, f.duration), nil
	case "restart-agent":
		return h.killAgent(syscall.SIGTERM, f.duration), nil
	case "stop-agent":
		return c.suspend(ctx, h, "node", f), nil
	case "stop-witness":
		return c.suspend(ctx, h, "witness", f), nil
	case "stop-guard":
		return c.suspend(ctx, h, "guard", f), nil
	case "stop-qemu":
		return c.suspend(ctx, h, "qemu", f), nil
	case "kill-guard", "kill-qemu":
		c.recordBootCause(f)
		return h.signalProcess(ctx, f.kind[len("kill-"):], syscall.SIGKILL) != 0, nil
	case "power-cut":
		c.recordBootCause(f)
		hit, err = h.cutPower(ctx)
		time.Sleep(f.duration)
		if err == nil {
			err = h.restorePower(ctx)
		}
		return hit, err
	case "pause", "stop":
		return c.runUserCommands(ctx, h, f), nil
	case "maintenance":
		return c.toggleMaintenance(ctx, h, f), nil
	}
	if fault, found := diskFaults[f.kind]; found {
		c.recordBootCause(f) // a guest boots if its checkpoint cannot be read
		defer c.recordBootCause(f)
		c.storage[f.host].Set(fault)
		time.Sleep(f.duration)
		c.storage[f.host].Set(faultyfs.Healthy)
		return true, nil
	}
	return c.injectEnvironmentFault(ctx, h, f)
}

var diskFaults = map[string]faultyfs.Fault{
	"disk-errors": faultyfs.IOErrors, "disk-read-only": faultyfs.ReadOnly, "disk-vanished": faultyfs.Vanished, "disk-hang": faultyfs.Hang,
}

// injectEnvironmentFault injects a network fault, or fills the host's disk or RAM directory.
func (c *chaos) injectEnvironmentFault(ctx context.Context, h *supervisedHost, f fault) (bool, error) {
	peer := map[string]*lab.Host{"a": c.B, "b": c.A}[f.host]
	begin, end := map[string]func() error{
		"cable-cut":         func() error { return h.UnplugNetwork(ctx) },
		"uplink-cut":        func() error { return h.UnplugNetwork(ctx) },
		"direct-cable-cut":  func() error { return c.UnplugDirectCable(ctx) },
		"drop-from-peer":    func() error { return h.DropPacketsFrom(ctx, peer) },
		"drop-from-witness": func() error { return h.DropPacketsFrom(ctx, c.Witness) },
		"slow-link":         func() error { return h.LimitBandwidth(ctx, 4_000_000) },
		"storage-cut":       func() error { return h.CutOffCeph(ctx) },
		"full-disk":         h.FillStateDir,
		"full-ram":          h.FillGuestRAMDir,
	}[f.kind], map[string]func() error{
		"cable-cut":        func() error { return c.plug(ctx, h) },
		"uplink-cut":       func() error { return c.plug(ctx, h) },
		"direct-cable-cut": func() error { return c.PlugDirectCable(ctx) },
		"slow-link":        func() error { return h.RemoveBandwidthLimit(ctx) },
		"storage-cut":      func() error { return h.ReconnectCeph(ctx) },
		"full-disk":        h.RemoveFillerFiles,
		"full-ram":         h.RemoveFillerFiles,
	}[f.kind]
	if f.kind == "full-ram" {
		c.recordBootCause(f) // the kernel kills a guest that needs a new page meanwhile
		defer c.recordBootCause(f)
	}
	if begin == nil {
		return false, fmt.Errorf("no way to bring about %q", f.kind)
	}
	if err := begin(); err != nil {
		return false, err
	}
	time.Sleep(f.duration)
	if end == nil {
		return true, nil // heal removes the packet filter later
	}
	return true, end()
}

// plug reconnects the host's cable, unless the host is powered off.
func (c *chaos) plug(ctx context.Context, h *supervisedHost) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.on {
		return nil
	}
	return h.PlugNetwork(ctx)
}

// suspend stops a process with SIGSTOP for the fault's duration. It reports whether the process
// existed.
func (c *chaos) suspend(ctx context.Context, h *supervisedHost, kind string, f fault) bool {
	pid := h.signalProcess(ctx, kind, syscall.SIGSTOP)
	if pid == 0 {
		return false
	}
	time.Sleep(f.duration)
	if kind == "qemu" && h.IsGuestFrozen(ctx, c.vm.UUID) {
		// Do not send SIGCONT. The guard has meanwhile frozen the guest with a SIGSTOP of its own,
		// and SIGCONT would briefly undo that freeze on a host that is not allowed to run the
		// guest. A QEMU that had really hung would also stay stopped now.
		c.logf("    the guest is frozen: left to its guard")
		return true
	}
	_ = syscall.Kill(pid, syscall.SIGCONT) // the process may have exited
	return true
}

// runUserCommands pauses and unpauses, or stops and starts, the guest through the CLI. A refused
// command is logged and is not a violation.
func (c *chaos) runUserCommands(ctx context.Context, h *supervisedHost, f fault) bool {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	verbs, args := []string{"pause", "unpause"}, []string{}
	if f.kind == "stop" {
		c.recordBootCause(f)
		verbs, args = []string{"stop", "start"}, []string{"--timeout", "5s"}
	}
	_, err := h.RunVmctl(ctx, append([]string{"vm", verbs[0], lab.GuestName}, args...)...)
	if f.kind == "stop" {
		c.recordBootCause(f) // record again, since the guest may have run until the command returned
	}
	if err != nil {
		c.logf("    refused: %v", err)
	}
	c.mu.Lock()
	c.batchKinds[f.kind] = true // a command that failed may still have taken effect
	c.mu.Unlock()
	time.Sleep(f.duration)
	if _, err := h.RunVmctl(ctx, "vm", verbs[1], lab.GuestName); err != nil {
		c.logf("    refused: %v", err)
	}
	return err == nil
}

// toggleMaintenance puts a host into maintenance mode for the fault's duration, which switches its
// guests over to the peer.
func (c *chaos) toggleMaintenance(ctx context.Context, h *supervisedHost, f fault) (hit bool) {
	for _, mode := range []string{"on", "off"} {
		callCtx, cancel := context.WithTimeout(ctx, 30*time.Second)
		_, err := h.RunVmctl(callCtx, "node", "maintenance", mode)
		cancel()
		if err != nil {
			c.logf("    refused: %v", err)
		}
		hit = hit || err == nil
		if mode == "on" {
			time.Sleep(f.duration)
		}
	}
	return hit
}
