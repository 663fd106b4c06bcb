//go:build long

package chaos

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// recoveryTimeout is the time after the last fault within which the cluster must be healthy again.
const recoveryTimeout = 60 * time.Second

// heal ends all faults that are still active.
func (c *chaos) heal() {
	ctx := c.t.Context()
	for _, h := range c.hosts {
		c.must(h.restorePower(ctx))
	}
	c.must(c.HealFaults(ctx))
}

// check waits until the cluster is healthy, and then checks the invariants against what was
// recorded during the last batch of faults.
func (c *chaos) check() {
	ctx := c.t.Context()
	healed := time.Now()
	err := lab.Eventually(ctx, recoveryTimeout, func() error { return c.checkHealthy(ctx, healed) })
	if err != nil {
		c.violationf("not well %v after the last fault: %v", recoveryTimeout, err)
	} else {
		c.logf("well again %.1f s after the last fault", time.Since(healed).Seconds())
		c.verifyRunningDisk()
	}
	c.mu.Lock()
	causes := slices.Clone(c.causes)
	c.mu.Unlock()
	runPeriods := c.recorder.GuestRunPeriods()
	for _, line := range slices.Concat(c.bootChecker.unexplainedBoots(runPeriods, causes, c.hasBootedOn), c.claims.check(runPeriods, c.recorder.WorkloadStepCountAt)) {
		c.violationf("%s", line)
	}
	for _, h := range c.Hosts() {
		for _, marker := range []string{"DATA RACE", "panic:", "fatal error:"} {
			if lab.FileContains(h.AgentLogPath(), marker) {
				c.violationf("%q is in the log of %s", marker, h.Name)
			}
		}
	}
}

// verifyRunningDisk verifies a point-in-time copy of the guest's disk on the host that runs the
// guest.
func (c *chaos) verifyRunningDisk() {
	_, node, _ := c.recorder.LastGuestStatus()
	report, err := c.hosts[node].VerifyRunningGuestDisks(c.t.Context(), c.vm.UUID)
	if err != nil {
		c.violationf("%v", err)
		return
	}
	c.logf("    %s", report)
}

// checkHealthy returns an error unless the cluster is fully healthy: both nodes agree on the owner,
// the replica has synced since the given time, no alarm is active, the guest is alive and nothing
// has leaked. It also ends any leftover maintenance mode.
func (c *chaos) checkHealthy(ctx context.Context, since time.Time) error {
	views := map[string]api.Status{}
	for _, h := range []*lab.Host{c.A, c.B} {
		callCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
		status, err := h.API().Status(callCtx)
		cancel()
		if err != nil {
			return fmt.Errorf("status of %s: %w", h.Name, err)
		}
		if len(status.VMs) != 1 {
			return fmt.Errorf("%s has %d guests", h.Name, len(status.VMs))
		}
		views[h.Name] = status
	}
	for name, status := range views {
		if status.Node.Maintenance {
			_, err := c.hosts[name].RunVmctl(ctx, "node", "maintenance", "off")
			return fmt.Errorf("%s was in maintenance still: %v", name, err)
		}
	}
	a, b := views["a"].VMs[0], views["b"].VMs[0]
	if a.Owner != b.Owner || a.Epoch != b.Epoch {
		return fmt.Errorf("a says owner %s, epoch %d; b says owner %s, epoch %d", a.Owner, a.Epoch, b.Owner, b.Epoch)
	}
	owner, standby := c.A, c.B
	if a.Owner == "b" {
		owner, standby = c.B, c.A
	}
	v := views[owner.Name].VMs[0]
	if err := c.resumeIfExpected(ctx, owner, v); err != nil {
		return err
	}
	if err := c.protectedSince(since)(v); err != nil {
		return fmt.Errorf("on %s: %w", owner.Name, err)
	}
	if other := views[standby.Name].VMs[0]; other.State != v.State || other.Replica == nil || other.Replica.State != v.Replica.State {
		return fmt.Errorf("%s says %s, replica %+v; %s says %s, replica %+v", owner.Name, v.State, v.Replica, standby.Name, other.State, other.Replica)
	}
	for name, status := range views {
		if len(status.Node.Alarms) > 0 || !status.Protected {
			return fmt.Errorf("%s is not calm: %s, alarms %+v", name, status.Summary, status.Node.Alarms)
		}
	}
	if _, node, lastSeen := c.recorder.LastGuestStatus(); node != owner.Name || lastSeen.Before(since) || time.Since(lastSeen) > time.Second {
		return fmt.Errorf("the guest was last heard from %s, %v ago; %s owns it", node, time.Since(lastSeen), owner.Name)
	}
	return errors.Join(c.checkResources(ctx, owner, true), c.checkResources(ctx, standby, false))
}

// protectedSince returns a check that the guest has all of its protection.
func (c *chaos) protectedSince(since time.Time) func(api.VM) error {
	if c.shared {
		return lab.ReplicaSynced
	}
	return func(v api.VM) error { return errors.Join(lab.ReplicaSyncedSince(since)(v), lab.StandbyQEMUReady(v)) }
}

// resumeIfExpected starts or unpauses the guest if the last batch of faults included a stop, a
// pause or a full or failed disk that explains the guest's state. Otherwise it does nothing, and checkHealthy
// reports that state as an error.
func (c *chaos) resumeIfExpected(ctx context.Context, owner *lab.Host, v api.VM) error {
	c.mu.Lock()
	paused, stopped := c.batchKinds["pause"] || c.batchKinds["full-disk"], c.batchKinds["stop"]
	diskFailed := slices.ContainsFunc(slices.Collect(maps.Keys(diskFaults)), func(kind string) bool { return c.batchKinds[kind] })
	if v.State == "io-error" && diskFailed && c.batchKinds["unpause"] {
		c.batchKinds["stop"] = true
	}
	retried := c.batchKinds["unpause"]
	c.batchKinds["unpause"] = retried || v.State == "io-error"
	c.mu.Unlock()
	verb := ""
	switch {
	case v.State == "io-error" && diskFailed && retried: // QEMU fails every flush after one that has failed
		verb = "kill"
		c.recordBootCause(fault{kind: "stop"})
	case v.State == "io-error" && diskFailed: // the disk failed while the replica was not in sync
		verb = "unpause"
	case !v.Run && stopped:
		verb = "start"
	case (v.State == "paused" || v.State == "io-error") && paused:
		verb = "unpause"
	default:
		return nil
	}
	_, err := owner.RunVmctl(ctx, "vm", verb, lab.GuestName)
	c.logf("    it is %s: vm %s on %s: %v", v.State, verb, owner.Name, err)
	return err
}

// checkResources returns an error if h has unexpected or missing processes or tap devices, or
// unexpected files.
func (c *chaos) checkResources(ctx context.Context, h *lab.Host, isOwner bool) error {
	list, err := h.Processes(ctx)
	if err != nil {
		return err
	}
	want, wantTaps := []string{"guard", "node", "qemu"}, 1 // the guest's QEMU or the standby QEMU
	if c.shared && !isOwner {
		want, wantTaps = []string{"node"}, 0
	} else if h.HasStandbyQEMU(ctx, c.vm.UUID) == isOwner {
		return fmt.Errorf("the guest's QEMU on %s (owner: %v) waits to take it: %v", h.Name, isOwner, !isOwner)
	}
	var have []string
	for _, p := range list {
		switch {
		case p.IsKind("qemu"):
			have = append(have, "qemu")
		case len(p.Args) > 1:
			have = append(have, p.Args[1])
		default:
			have = append(have, p.Args[0])
		}
	}
	slices.Sort(have)
	if !slices.Equal(have, want) {
		return fmt.Errorf("processes on %s: %v, want %v", h.Name, have, want)
	}
	taps, err := h.TapDevices(ctx)
	if err != nil {
		return err
	}
	if len(taps) != wantTaps {
		return fmt.Errorf("tap devices on %s: %v", h.Name, taps)
	}
	return c.checkFiles(h, isOwner)
}

// bootChecker checks that every boot of the guest had a cause. seen is the number of the guest's
// run periods that are already checked.
type bootChecker struct{ seen int }

// unexplainedBoots returns a violation for each new boot that had no cause. The guest generates a
// random token at boot and keeps it when it resumes on another host, so a new token means a boot. A
// boot requires a fault that terminated the guest, either on its previous host or on the host that
// runs it now.
func (j *bootChecker) unexplainedBoots(runPeriods []lab.GuestRunPeriod, causes []bootCause, started func(node string, from, to time.Time) bool) (violations []string) {
	for i := max(j.seen, 1); i < len(runPeriods); i++ {
		before, now := runPeriods[i-1], runPeriods[i]
		if before.BootID == now.BootID {
			continue
		}
		found := slices.ContainsFunc(causes, func(k bootCause) bool {
			return (k.host == now.Node || k.host == "") && k.at.After(before.LastSeen.Add(-time.Second)) && k.at.Before(now.FirstSeen)
		}) || slices.ContainsFunc(causes, func(k bootCause) bool {
			// The guest may have been terminated and rebooted on its previous host, and then failed
			// over before it sent its first status record. A power cut explains the new boot only
			// if the previous host logged a boot; otherwise the guest should have resumed.
			return k.host == before.Node && k.at.After(before.LastSeen.Add(-time.Second)) && k.at.Before(now.FirstSeen) &&
				(k.kind != "power-cut" || started(before.Node, k.at, now.FirstSeen))
		})
		if !found {
			violations = append(violations, fmt.Sprintf("the guest booted anew on %s at %s without cause; it was on %s until %s",
				now.Node, now.FirstSeen.Format("15:04:05.000"), before.Node, before.LastSeen.Format("15:04:05.000")))
		}
	}
	j.seen = len(runPeriods)
	return violations
}

// hasBootedOn reports whether the agent of node logged a boot of the guest between from and to.
func (c *chaos) hasBootedOn(node string, from, to time.Time) bool {
	log, err := os.ReadFile(c.hosts[node].AgentLogPath())
	if err != nil {
		return false
	}
	for line := range strings.Lines(string(log)) {
		if !strings.Contains(line, " event=guest-started ") {
			continue
		}
		stamp, _, _ := strings.Cut(strings.TrimPrefix(line, "time="), " ")
		if at, err := time.Parse(time.RFC3339, stamp); err == nil && at.After(from) && at.Before(to) {
			return true
		}
	}
	return false
}

// normalizePath replaces the guest's UUID in path, because the UUID differs from run to run.
func (c *chaos) normalizePath(path string) string {
	return strings.ReplaceAll(strings.ReplaceAll(path, c.vm.UUID, "UUID"), c.vm.UUID[:8], "UUID8")
}
