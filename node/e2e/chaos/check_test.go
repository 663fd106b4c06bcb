//go:build long

package chaos

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// recoveryTimeout is the time after the last fault within which the cluster must be healthy again.
const recoveryTimeout = 60 * time.Second

// uplinkRecoveryTimeout applies after a cut uplink, because a host attracts no guest for a minute after its uplink has returned.
const uplinkRecoveryTimeout = 90 * time.Second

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
	timeout := c.timeToRecover()
	err := lab.Eventually(ctx, timeout, func() error { return c.checkHealthy(ctx, healed) })
	if err != nil {
		c.violationf("not well %v after the last fault: %v", timeout, err)
	} else {
		c.logf("well again %.1f s after the last fault", time.Since(healed).Seconds())
		c.verifyRunningDisk()
	}
	c.mu.Lock()
	causes := slices.Clone(c.causes)
	c.mu.Unlock()
	runPeriods := c.recorder.GuestRunPeriods()
	unexplained := c.bootChecker.unexplainedBoots(runPeriods, causes, c.hasBootedOn)
	for _, line := range slices.Concat(unexplained, c.claims.check(runPeriods, c.recorder.WorkloadStepCountAt)) {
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

// timeToRecover returns how long the cluster may take to become healthy after the last batch of faults.
func (c *chaos) timeToRecover() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.batchKinds["uplink-cut"] {
		return uplinkRecoveryTimeout
	}
	return recoveryTimeout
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
func (j *bootChecker) unexplainedBoots(
	runPeriods []lab.GuestRunPeriod, causes []bootCause, started func(node string, from, to time.Time) bool,
) (violations []string) {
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

// TestUnexplainedBoots proves that bootChecker flags boots without a cause and accepts all others.
func TestUnexplainedBoots(t *testing.T) {
	at := func(s int) time.Time { return time.Unix(int64(s), 0) }
	on := func(node, token string, first, last int) lab.GuestRunPeriod {
		return lab.GuestRunPeriod{Node: node, BootID: token, FirstSeen: at(first), LastSeen: at(last)}
	}
	bootedHere := []lab.GuestRunPeriod{on("a", "x", 1, 10), on("a", "y", 13, 20)}
	bootedThere := []lab.GuestRunPeriod{on("a", "x", 1, 10), on("b", "y", 13, 20)}
	for name, test := range map[string]struct {
		runPeriods []lab.GuestRunPeriod
		causes     []bootCause
		violations int
	}{
		"resumed":                                       {[]lab.GuestRunPeriod{on("a", "x", 1, 10), on("b", "x", 13, 20)}, nil, 0},
		"booted without cause":                          {bootedHere, nil, 1},
		"killed here, booted here":                      {bootedHere, []bootCause{{at(10), "a", "kill-qemu"}}, 0},
		"killed before, booted without cause":           {bootedHere, []bootCause{{at(5), "a", "kill-qemu"}}, 1},
		"the peer lost its power":                       {bootedHere, []bootCause{{at(10), "b", "power-cut"}}, 1},
		"power lost here, booted there":                 {bootedThere, []bootCause{{at(10), "a", "power-cut"}}, 1},
		"power lost here twice, booted here in between": {bootedThere, []bootCause{{at(10), "a", "power-cut"}, {at(12), "a", "power-cut"}}, 0},
		"killed there, booted there":                    {bootedThere, []bootCause{{at(12), "b", "kill-qemu"}}, 0},
		"a user's stop, asked for anywhere":             {bootedHere, []bootCause{{at(10), "", "stop"}}, 0},
	} {
		var j bootChecker
		started := func(node string, from, to time.Time) bool { // only one test case has a logged boot, 11 s after its start
			return name == "power lost here twice, booted here in between" && node == "a" && from.Before(at(11)) && to.After(at(11))
		}
		if violations := j.unexplainedBoots(test.runPeriods, test.causes, started); len(violations) != test.violations {
			t.Errorf("%s: %v", name, violations)
		}
	}
}

// checkFiles returns an error if h has a file of the guest that its role (owner or standby) does
// not need. The first call for each role records the files that it finds as the baseline.
func (c *chaos) checkFiles(h *lab.Host, isOwner bool) error {
	have, err := c.guestFiles(h)
	if err != nil {
		return err
	}
	if c.baselineFiles == nil {
		c.baselineFiles = map[bool][]string{}
	}
	if c.baselineFiles[isOwner] == nil {
		c.baselineFiles[isOwner] = have
		c.logf("files on %s, owner %v: %v", h.Name, isOwner, have)
		return nil
	}
	for i, f := range have {
		if i > 0 && have[i-1] == f && (strings.HasSuffix(f, ".ram") || strings.HasSuffix(f, "-N.undo")) {
			return fmt.Errorf("%s has this of the guest's memory twice: %s", h.Name, f)
		}
		if !slices.Contains(c.baselineFiles[isOwner], f) && !slices.Contains(optionalFiles, f) {
			return fmt.Errorf("%s (owner: %v) has a file it should not have: %s", h.Name, isOwner, f)
		}
	}
	return nil
}

// optionalFiles may exist in addition to the files that the first check found on a host (the
// baseline). They are harmless remains of earlier activity.
var optionalFiles = []string{
	"s/guests/UUID/exit.json", "s/guests/UUID/serial.log", "s/guests/UUID/serial.boot", "s/guests/UUID/qemu.log", "s/guests/UUID/sequence",
	"s/guests/UUID/ledger", "s/guests/UUID/activity.log", "r/g/UUID8/watch.sock",
	"s/guests/UUID/exit.json.tmp",              // left by a guard killed while writing it; the next guard replaces it
	"s/guests/UUID/guest.json",                 // written every few seconds, so the baseline may predate it
	"r/g/UUID8/guard.sock.lock",                // a lock file is never removed, as another process may be waiting on it
	"r/g/UUID8/disk-failover",                  // the time of the last failover for a disk, which keeps the guest from bouncing between hosts
	"/UUID-N-N.undo",                           // undo data for the previous checkpoint, retained if few pages changed
	"/UUID-N-N.record", "/UUID-N-N.record.new", // the commit record of a delta
	// These files remain on a host after the guest has resumed from its replica there. The host
	// removes them when it next receives a replication stream as the secondary.
	"s/guests/UUID/disks/disk0.raw.undo/N.seg", "s/guests/UUID/replica/checkpoint", "s/guests/UUID/replica/lock", "/UUID-N-N.ram",
}

// hexNumberRE matches an epoch or a sequence number in a file name.
var hexNumberRE = regexp.MustCompile(`[0-9a-f]{16}`)

// guestFiles returns the sorted, normalized names of the guest's files on h. It omits diverged
// disks, which are retained on purpose.
func (c *chaos) guestFiles(h *lab.Host) (list []string, err error) {
	for _, root := range []string{filepath.Join(h.StateDir(), "guests"), filepath.Join(h.Dir(), "r", "g"), h.GuestRAMDir()} {
		err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() {
				return nil // the file may just have been removed
			}
			name := strings.TrimPrefix(strings.TrimPrefix(path, h.Dir()+"/"), h.GuestRAMDir())
			name = hexNumberRE.ReplaceAllString(c.normalizePath(name), "N")
			if !strings.Contains(name, "/kept-epoch-") {
				list = append(list, name)
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	slices.Sort(list)
	return list, nil
}
