//go:build long

package e2e

import (
	"context"
	"flag"
	"fmt"
	"net"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

var (
	fastCuts        = flag.Int("fast.cuts", 2, "how often TestFastFailoverPowerCuts cuts the power of the owner, and of the standby")
	fastMaxSilence  = flag.Duration("fast.silence", fastLease/2, "the longest silence of an open connection that TestFastFailoverPowerCuts accepts")
	fastSoak        = flag.Duration("fast.soak", 30*time.Second, "how long TestFastFailoverSoak runs")
	fastSoakRestart = flag.Duration("fast.restart", 10*time.Second, "how often TestFastFailoverSoak restarts the agents")
	fastSoakBurners = flag.Int("fast.burners", 2*runtime.NumCPU(), "how many busy processes TestFastFailoverSoak runs")
)

// fastLease is so long that a failover within half of it cannot have waited for the lease, however busy the machine is.
const fastLease = 24 * time.Second

var fastFlags = []string{"--protection", "ft", "--fast-failover"}

func useFastLease(b *testbed) { b.setLeaseTime(b.A, fastLease.String(), 1.5*fastLease.Seconds()) }

// rareDiskWrites keeps an isolated copy of the guest sending. It would otherwise wait for its next disk write.
var rareDiskWrites = []string{"--append", lab.GuestKernelCmdline() + " guest.every=100000"}

func fastTestbed(t *testing.T, flags ...string) *testbed {
	b := disposableTestbed(t, &labKind{prepare: prepareNothing, configure: useFastLease, flags: slices.Concat(fastFlags, flags)})
	b.waitForFastFailover()
	return b
}

// waitForFastFailover waits until fast failover is in force on A.
func (b *testbed) waitForFastFailover() {
	b.t.Helper()
	_, err := b.A.WaitForGuestState(b.t.Context(), time.Minute, lab.FastFailoverInForce)
	b.must(err)
	b.waitSynced(b.A)
}

// waitForFastFailoverReason waits until the owner gives a reason why the guest has no fast failover.
func (b *testbed) waitForFastFailoverReason(fragment string) {
	b.t.Helper()
	_, err := b.A.WaitForGuestState(b.t.Context(), time.Minute, func(v api.VM) error {
		if p := v.Protection; !p.FastFailover || p.FastFailoverInForce || !strings.Contains(p.FastFailoverReason, fragment) {
			return fmt.Errorf("want no fast failover, because of %q: %+v", fragment, p)
		}
		return nil
	})
	b.must(err)
}

// expectFastFailover checks that the guest has resumed on B without waiting for the lease, and has forgotten
// nothing that it had sent.
func (b *testbed) expectFastFailover(fault time.Time) {
	b.t.Helper()
	b.expectFastResume(b.expectResumed(b.B, fault), fault)
}

// expectFastResume is like expectFastFailover, but does not check the guest's disks.
func (b *testbed) expectFastResume(resumed lab.GuestRunPeriod, fault time.Time) {
	b.t.Helper()
	if took := resumed.FirstSeen.Sub(fault); took > fastLease/2 {
		b.t.Errorf("the failover took %v, so it has waited for the lease", took)
	}
	periods := b.recorder.GuestRunPeriods()
	if last := periods[len(periods)-2].LastStep; resumed.FirstStep <= last {
		b.t.Errorf("the guest resumed at %d, but %d had been received", resumed.FirstStep, last)
	}
	b.waitForEvent(b.B, "fast-failover")
	if text := b.lastEventMessage(b.B, "recovery-starts"); !strings.Contains(text, "taken over") {
		b.t.Errorf("the failover is reported as: %s", text)
	}
}

// expectNoSilence checks that neither node has ever taken the other's kernel for silent.
func (b *testbed) expectNoSilence() {
	b.t.Helper()
	b.expectStillOwner(b.vm.Epoch)
	for _, h := range []*lab.Host{b.A, b.B} {
		b.must(h.API().Events(b.t.Context(), api.EventFilter{Since: b.began}, func(e api.Event) error {
			if e.Kind == "fast-failover" || strings.Contains(e.Message, peerSilentText) {
				b.t.Errorf("%s reports: %s", h.Name, e.Message)
			}
			return nil
		}))
	}
}

const peerSilentText = "does not answer on any path"

// silenceMeter sends requests over one connection without pause.
type silenceMeter struct {
	b         *testbed
	responses atomic.Int64
	longest   atomic.Int64 // the longest wait for a response
	failure   atomic.Pointer[error]
}

func (b *testbed) startSilenceMeter() *silenceMeter {
	m, c := &silenceMeter{b: b}, b.dialGuest()
	var client sync.WaitGroup
	b.t.Cleanup(func() { c.conn.Close(); client.Wait() })
	client.Go(func() {
		for newest := uint64(0); ; m.responses.Add(1) {
			asked := time.Now()
			counter, err := c.counter()
			if err == nil && counter < newest {
				err = fmt.Errorf("the guest has answered %d, and then %d", newest, counter)
			}
			if err != nil {
				m.failure.Store(&err)
				return
			}
			newest = counter
			m.longest.Store(max(m.longest.Load(), int64(time.Since(asked))))
		}
	})
	return m
}

// take waits for more responses, and returns the longest silence since the last call.
func (m *silenceMeter) take() time.Duration {
	m.b.t.Helper()
	wanted := m.responses.Load() + 5
	m.b.must(lab.Eventually(m.b.t.Context(), time.Minute, func() error {
		if failure := m.failure.Load(); failure != nil {
			m.b.t.Fatal("the connection has failed:", *failure)
		}
		if m.responses.Load() < wanted {
			return fmt.Errorf("the connection is silent")
		}
		return nil
	}))
	return time.Duration(m.longest.Swap(0)).Round(time.Millisecond)
}

// TestFastFailoverPowerCuts cuts the power of either host in turn, under an open TCP connection.
func TestFastFailoverPowerCuts(t *testing.T) {
	b := fastTestbed(t)
	if show := b.cli(b.B, "vm show "+lab.GuestName); !strings.Contains(strings.Join(strings.Fields(show), " "), "fast failover in force") {
		t.Errorf("vm show prints:\n%s", show)
	}
	meter, silences := b.startSilenceMeter(), map[string][]time.Duration{}
	for range *fastCuts {
		meter.take()
		cut := time.Now()
		b.must(lab.PowerCutAtOnce(t.Context(), b.A))
		silences["owner"] = append(silences["owner"], meter.take())
		b.expectFastFailover(cut)
		b.must(b.A.PowerOn(t.Context()))
		b.swap()
		b.waitForFastFailover()

		meter.take()
		b.must(lab.PowerCutAtOnce(t.Context(), b.B))
		silences["standby"] = append(silences["standby"], meter.take())
		b.waitForFastFailoverReason("not in sync")
		b.must(b.B.PowerOn(t.Context()))
		b.waitForFastFailover()
	}
	for role, list := range silences {
		slices.Sort(list)
		t.Logf("silence when the %s dies: median %v, maximum %v, all %v", role, list[len(list)/2], slices.Max(list), list)
		if slices.Max(list) > *fastMaxSilence {
			t.Errorf("the silence exceeds %v", *fastMaxSilence)
		}
	}
}

// TestSilentStandbyIsOutdatedAtOnce unplugs the standby of a guest without --fast-failover. No connection is reset
// then, so only the probes can end the link early.
func TestSilentStandbyIsOutdatedAtOnce(t *testing.T) {
	b := disposableTestbed(t, &labKind{prepare: prepareNothing, configure: useFastLease, flags: []string{"--protection", "ft"}})
	b.waitForBuffering()
	meter := b.startSilenceMeter()
	meter.take()
	b.must(b.B.UnplugNetwork(t.Context()))
	t.Logf("the connection was silent for %v", meter.take())
	b.waitForEvent(b.A, "replication-lost")
	if text := b.lastEventMessage(b.A, "replication-lost"); !strings.Contains(text, peerSilentText) {
		t.Errorf("the link has ended otherwise: %s", text)
	}
}

// isolateOwner cuts A off from the other voters, but not from the clients, and waits for the fast failover. The
// returned function checks that the old copy still executes, and has sent no frame since.
func (b *testbed) isolateOwner() (expectMute func()) {
	b.t.Helper()
	ctx := b.t.Context()
	b.recorder.AllowMuteCopy()
	b.must(b.Partition(ctx, b.A, b.Witness)) // first, or A would outdate the replica
	cut := time.Now()
	b.must(b.Partition(ctx, b.A, b.B))
	resumed, err := b.recorder.WaitForGuestRunningOn(ctx, b.B.Name, cut, fastLease/2)
	b.must(err)
	sent, err := b.A.GuestFramesSent(ctx)
	b.must(err)
	periods := len(b.recorder.GuestRunPeriods())
	b.expectFastResume(resumed, cut)
	return func() {
		b.t.Helper()
		b.waitForSteps(2 * lab.WorkloadStepsPerSecond)
		now, err := b.A.GuestFramesSent(ctx)
		if b.must(err); now != sent || sent == 0 || len(b.recorder.GuestRunPeriods()) != periods {
			b.t.Errorf("the old copy had sent %d frames, and now %d; the guest was heard in %+v", sent, now, b.recorder.GuestRunPeriods())
		}
		if pid := b.A.ActiveQEMUPID(ctx, b.vm.UUID); pid == 0 || lab.IsStoppedBySignal(pid) {
			b.t.Errorf("the old copy, process %d, does not execute any more, so its silence proves nothing", pid)
		}
	}
}

// healAndExpectOldCopyKilled checks that A kills the old copy as soon as it learns of the new epoch.
func (b *testbed) healAndExpectOldCopyKilled() {
	b.t.Helper()
	pid := b.A.ActiveQEMUPID(b.t.Context(), b.vm.UUID)
	b.must(b.HealFaults(b.t.Context()))
	b.waitForEvent(b.A, "guest-yielded")
	if err := syscall.Kill(pid, 0); err == nil {
		b.t.Errorf("the old copy, process %d, still exists", pid)
	}
	b.swap()
	b.waitSynced(b.A)
}

// TestFastFailoverFromLiveOwner is a false alarm: the owner lives, and clients can still reach it.
func TestFastFailoverFromLiveOwner(t *testing.T) {
	b := fastTestbed(t, rareDiskWrites...)
	b.takeSnapshot(b.A, "before")
	b.waitForFastFailover()
	meter := b.startSilenceMeter()
	expectMute := b.isolateOwner()
	t.Logf("the connection was silent for %v", meter.take())
	expectMute()
	capture, err := lab.CaptureFrames(t.Context(), b.B, "br0")
	b.must(err)
	defer capture.Close()
	if _, ok := capture.NextFrame(syscall.ETH_P_RARP, fastLease/4); !ok {
		t.Error("the guest's location is not announced any more, although the old copy has a lease")
	}
	b.must(b.A.KillAgent()) // the next agent finds the gate closed, and must leave it so
	b.must(b.A.StartAgent(t.Context()))
	expectMute()
	b.healAndExpectOldCopyKilled()
	meter.take()
}

// runOnIsolatedOwner runs a command on an owner that does not know of its replacement, and checks that the old copy
// stays mute. check receives the command's error before the network heals.
func (b *testbed) runOnIsolatedOwner(command string, check func(error)) {
	b.t.Helper()
	expectMute := b.isolateOwner()
	ctx, cancel := context.WithTimeout(b.t.Context(), 4*time.Second)
	defer cancel()
	_, err := b.A.RunVmctl(ctx, strings.Fields(command)...)
	check(err)
	expectMute()
	b.healAndExpectOldCopyKilled()
}

func TestLevelChangeOnIsolatedOwner(t *testing.T) {
	b := fastTestbed(t, rareDiskWrites...)
	b.runOnIsolatedOwner("vm set "+lab.GuestName+" --protection resume", func(error) { b.waitForFastFailoverReason("needs protection ft") })
}

func TestHotplugOnIsolatedOwner(t *testing.T) {
	b := fastTestbed(t, rareDiskWrites...)
	b.runOnIsolatedOwner("vm nic add "+lab.GuestName+" bridge=br0", func(err error) {
		if taps, failure := b.A.TapDevices(t.Context()); err == nil || failure != nil || len(taps) != 1 {
			t.Errorf("adding a NIC returns %v, and the old copy has the taps %q (%v)", err, taps, failure)
		}
	})
}

func TestSnapshotOnIsolatedOwner(t *testing.T) {
	b := fastTestbed(t, rareDiskWrites...)
	b.runOnIsolatedOwner("snapshot create "+lab.GuestName+" mute --no-memory", func(err error) {
		if err == nil {
			t.Error("a snapshot of the old copy succeeds")
		}
	})
	if list := b.cli(b.A, "snapshot ls "+lab.GuestName); strings.Contains(list, "mute") {
		t.Errorf("a snapshot of the old copy is published:\n%s", list)
	}
}

// TestFastFailoverSettings changes the setting, the level and a serial server of a running guest.
func TestFastFailoverSettings(t *testing.T) {
	var connections atomic.Int64
	flags := append([]string{"--protection", "ft", "--device", "scale"}, rareDiskWrites...)
	b := disposableTestbed(t, &labKind{prepare: prepareNothing, flags: flags, configure: func(b *testbed) {
		useFastLease(b)
		var server net.Listener
		b.must(lab.RunInNetNamespace(b.SwitchNetNamespace(), func() (err error) { server, err = net.Listen("tcp", lab.SwitchAddr+":0"); return err }))
		var serving sync.WaitGroup
		b.t.Cleanup(func() { server.Close(); serving.Wait() })
		serving.Go(func() {
			for conn, err := server.Accept(); err == nil; conn, err = server.Accept() {
				defer conn.Close()
				connections.Add(1)
			}
		})
		b.cli(b.A, fmt.Sprintf("device add scale --on a=tcp:%s --on b=tcp:%[1]s", server.Addr()))
	}})
	set := "vm set " + lab.GuestName + " "
	b.waitForEvent(b.A, "device-attached")
	b.expectRefusal(b.A, set+"--fast-failover", "output to the serial device scale is not buffered")
	b.cli(b.A, set+"--remove-device scale --fast-failover")
	b.waitForFastFailover()
	b.expectRefusal(b.A, set+"--device scale", "--fast-failover=false")
	for _, level := range []string{"resume", "none"} {
		b.cli(b.A, set+"--protection "+level)
		b.waitForFastFailoverReason("needs protection ft")
		b.waitForSteps(lab.WorkloadStepsPerSecond)
		b.cli(b.A, set+"--protection ft")
		b.waitForFastFailover()
	}
	b.cli(b.A, "vm nic add "+lab.GuestName+" bridge=br0")
	b.waitForFastFailover()

	before, expectMute := connections.Load(), b.isolateOwner()
	ctx, cancel := context.WithTimeout(t.Context(), 4*time.Second)
	defer cancel()
	_, _ = b.A.RunVmctl(ctx, strings.Fields(set+"--fast-failover=false --device scale")...) // it waits in vain for the peer
	if v, err := b.A.GetTestGuest(t.Context()); err != nil || len(v.Devices) != 1 {
		t.Errorf("the old copy has the devices %+v (%v)", v.Devices, err)
	}
	if expectMute(); connections.Load() != before {
		t.Error("the old copy has connected to the serial server")
	}
}

// TestNoFastFailoverFromLiveHost disturbs everything but the hosts' kernels, and then cuts only the link between them.
func TestNoFastFailoverFromLiveHost(t *testing.T) {
	b := fastTestbed(t)
	ctx := t.Context()
	for _, h := range []*lab.Host{b.A, b.B} {
		b.must(h.SignalAgent(syscall.SIGSTOP))
		time.Sleep(2 * time.Second)
		b.must(h.SignalAgent(syscall.SIGCONT))
		b.waitForSteps(lab.WorkloadStepsPerSecond)
		b.waitForFastFailover()
		b.killAgent(h)
		time.Sleep(time.Second)
		b.must(h.StartAgent(ctx))
		b.waitForFastFailover()
	}
	b.must(b.A.LimitBandwidth(ctx, 8_000_000)) // its queue holds half a second
	download := b.dialGuest()
	for range 3 {
		_, err := download.fetch(500_000)
		b.must(err)
	}
	b.must(b.HealFaults(ctx))
	b.waitForFastFailover()
	b.expectNoSilence()

	b.must(b.Partition(ctx, b.A, b.B))
	b.waitForFastFailoverReason("not in sync")
	b.waitForSteps(3 * lab.WorkloadStepsPerSecond)
	b.must(b.HealFaults(ctx))
	b.waitForFastFailover()
	if b.expectStillOwner(b.vm.Epoch); len(b.recorder.GuestRunPeriods()) != 1 {
		t.Errorf("the guest was heard in %+v", b.recorder.GuestRunPeriods())
	}
}

// TestFastFailoverAroundMigration migrates the guest, and then cuts the power of the source in each phase of a migration.
func TestFastFailoverAroundMigration(t *testing.T) {
	b := fastTestbed(t)
	meter := b.startSilenceMeter()
	var phases []string
	_, err := b.A.API().Migrate(t.Context(), lab.GuestName, api.MigrationOptions{}, func(m api.Migration) error {
		phases = append(phases, m.Phase)
		return nil
	})
	b.must(err)
	b.swap()
	for _, phase := range slices.Compact(phases)[:2] {
		b.waitForFastFailover()
		meter.take()
		began := time.Now()
		migrated := b.migrateUntil(b.A, lab.GuestName, phase, 0)
		b.must(lab.PowerCutAtOnce(t.Context(), b.A))
		t.Logf("power cut in the phase %s of %q: %v; the connection was silent for %v", phase, phases, <-migrated, meter.take())
		b.expectResumed(b.B, began)
		b.must(b.A.PowerOn(t.Context()))
		b.swap()
	}
	b.waitForFastFailover()
}

// TestFastFailoverWithTheLatestRelease fails over to the latest release and back, with a witness of that release.
func TestFastFailoverWithTheLatestRelease(t *testing.T) {
	released := buildLatestRelease(t)
	b := disposableTestbed(t, &labKind{
		flags: fastFlags,
		prepare: func(l *lab.Lab) error {
			l.B.SetAgentBinary(released)
			l.Witness.SetAgentBinary(released)
			return nil
		},
		configure: useFastLease,
	})

	for range 2 {
		b.waitForFastFailover()
		b.expectFastFailover(b.powerCut(b.A))
		b.must(b.A.PowerOn(t.Context()))
		b.swap()
	}
}

// TestFastFailoverSoak saturates the CPUs, and restarts both agents again and again. The full soak is
// -fast.soak 30m -fast.restart 1m.
func TestFastFailoverSoak(t *testing.T) {
	b := fastTestbed(t)
	meter := b.startSilenceMeter()
	for range *fastSoakBurners {
		burner := exec.CommandContext(t.Context(), "sha256sum", "/dev/zero")
		burner.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		b.must(burner.Start())
		t.Cleanup(func() { _ = burner.Wait() })
	}
	restarts, samples, inForce := 0, 0, 0
	for began := time.Now(); time.Since(began) < *fastSoak; restarts++ {
		h := []*lab.Host{b.A, b.B}[restarts%2]
		next := time.Now().Add(*fastSoakRestart / 2)
		b.must(h.SignalAgent([]syscall.Signal{syscall.SIGKILL, syscall.SIGTERM}[restarts/2%2]))
		<-h.AgentExited()
		b.must(h.StartAgent(t.Context()))
		b.waitForFastFailover()
		for ; time.Now().Before(next); time.Sleep(time.Second) {
			v, err := b.A.GetTestGuest(t.Context())
			if samples++; err == nil && v.Protection.FastFailoverInForce {
				inForce++
			}
		}
		meter.take()
		b.expectStillOwner(b.vm.Epoch)
	}
	b.expectNoSilence()
	t.Logf("%d restarts, %d responses; fast failover was in force in %d of %d samples", restarts, meter.responses.Load(), inForce, samples)
}
