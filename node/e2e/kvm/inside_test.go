//go:build long

package kvm

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/doctor"
	"vmctl/packaging/lab"
	"vmctl/vm/guard"
	"vmctl/vm/uffd"
)

// step is one stage of the test that runs inside the emulated KVM host. A KVM step starts from the
// state that the previous step left.
type step struct {
	name string
	run  func(*pair)
}

var (
	detectKVMStep     = step{"the proof of the accelerator", (*pair).checkKVMDetected}
	selftestStep      = step{"the self-test", (*pair).checkSelftest}
	backstopStep      = step{"the kernel's backstop", (*pair).checkBackstop}
	fastPathStep      = step{"two CPUs, a screen, vhost-net and swap", (*pair).checkFastPath}
	readOnlyGuestStep = step{"a guest with a SynIC that only reads", (*pair).checkReadOnlyGuest}
	loadStep          = step{"exact checkpoints under load", (*pair).checkUnderLoad}
)

// suites maps each Debian release that the emulated host can run to its steps. The bookworm kernel
// has only synchronous userfaultfd write protection for dirty-page tracking; trixie has the
// asynchronous mode and QEMU 10.
var suites = map[string][]step{
	"bookworm": {
		detectKVMStep,
		selftestStep,
		backstopStep,
		{"a protected guest", (*pair).startProtectedGuest},
		{"a power cut with a standby", (*pair).checkFailoverWithStandby},
		{"the clock after a resume", (*pair).checkClock},
		{"dirty page tracking", (*pair).checkDirtyTracking},
		{"a handover", (*pair).checkSwitchover},
		{"more power cuts", (*pair).checkRepeatedFailovers},
		{"a reboot after a resume", (*pair).checkReboot},
		{"a power cut without a standby", (*pair).checkFailoverWithoutStandby},
		fastPathStep,
		{"ft for a running guest with vhost-net", (*pair).checkFTWithVhost},
		{"the ioctls of a checkpoint", (*pair).checkCheckpointIoctls},
		readOnlyGuestStep,
		loadStep,
		{"limits by cgroup v2, and a CPU that comes and goes", (*pair).checkLimits},
	},
	"trixie": {detectKVMStep, selftestStep, backstopStep, fastPathStep, readOnlyGuestStep, loadStep},
}

// selectedSteps returns the steps of the chosen suite that match -kvm.steps. The first KVM step,
// which creates the lab, is always included.
func selectedSteps() []step {
	steps := suites[*suite]
	if *storage {
		steps = storageSteps
	} else if *devices {
		steps = deviceSteps
	} else if *intel {
		steps = intelSteps
	}
	return slices.DeleteFunc(slices.Clone(steps), func(s step) bool {
		return s.name != detectKVMStep.name && !regexp.MustCompile(*stepFilter).MatchString(s.name)
	})
}

// waitTimeout limits every wait in the emulated host. Emulation is slow, and so may be the test
// machine.
const waitTimeout = 2 * time.Minute

// guestFiles are the test guest's files on the emulated host's second disk.
var guestFiles = lab.GuestBootFiles{Kernel: "/inner/kernel", Initrd: "/inner/initrd", GuestAgentInitrd: "/inner/initrd.agent", Disk: "/inner/guest.raw"}

// kernelArgs selects a light workload, because guest work is expensive in an emulated host.
var kernelArgs = lab.GuestKernelCmdline() + " guest.rate=2 guest.dirty=64K"

// pair is a two-host lab that runs one guest at a time.
type pair struct {
	*lab.Lab
	*testing.T                  // the current step
	suiteCtx    context.Context // spans all steps, because the recorder outlives a step
	owner, peer *lab.Host
	vm          api.VM
	recorder    *lab.SplitBrainDetector
	firstProof  lab.GuestStatus
	powerCuts   int // power cuts that the guest has survived
}

// runInside runs the steps in the emulated host, and prints each result for the outer test.
func runInside(t *testing.T) {
	p := &pair{suiteCtx: t.Context()}
	defer func() {
		if p.Lab != nil {
			_ = p.Close()
		}
	}()
	for _, s := range selectedSteps() {
		passed := t.Run(s.name, func(t *testing.T) {
			p.T = t
			if p.Lab != nil {
				p.Lab.Log = t.Logf
			}
			s.run(p)
		})
		switch {
		case passed:
			fmt.Printf("\n%s%s passed\n", stepResultPrefix, s.name)
		case *storage || *devices: // the step has printed its logs, and the next one gets a new lab
			fmt.Printf("\n%s%s failed\n", stepResultPrefix, s.name)
		default:
			p.dumpLogs()
			fmt.Printf("\n%s%s failed\n", stepResultPrefix, s.name)
			return
		}
	}
}

func (p *pair) must(err error) {
	p.Helper()
	must(p.T, err)
}

// dumpLogs prints, after a test failure, the logs of the kernel, the agents and the QEMUs, the
// guest's console, and when the guest ran on which host.
func (p *pair) dumpLogs() {
	// The host's console omits the line that says where a process crashed.
	kernelLog, err := exec.CommandContext(p.suiteCtx, "dmesg").CombinedOutput()
	fmt.Printf("--- dmesg of the emulated host\n%s", lab.LastLines(kernelLog, 100))
	if err != nil {
		fmt.Println("dmesg:", err)
	}
	if p.Lab == nil {
		return
	}
	for _, h := range p.Hosts() {
		fmt.Printf("--- log of %s\n", h.Name)
		for line := range strings.Lines(lab.TailFile(h.AgentLogPath(), 400)) {
			if !strings.Contains(line, "the lease connection is down") { // logged every second after a power cut
				fmt.Print(line)
			}
		}
		qemuLogs, _ := filepath.Glob(filepath.Join(h.StateDir(), "guests", "*", "qemu.log")) // the pattern is valid
		for _, path := range qemuLogs {
			fmt.Printf("--- %s\n%s", path, lab.TailFile(path, 40))
		}
		if console := h.SerialLogTail(p.vm.UUID); console != "" {
			fmt.Printf("--- the guest's console on %s\n%s\n", h.Name, console)
		}
	}
	if p.recorder != nil {
		fmt.Printf("--- stints %+v\n", p.recorder.GuestRunPeriods())
	}
}

func (p *pair) checkSelftest() {
	report, err := p.A.API().Selftest(p.Context(), func(api.SelftestReport) error { return nil })
	p.must(err)
	for _, check := range report.Checks {
		if p.Logf("%+v", check); check.Grade == api.GradeFailed || check.Grade == api.GradeSkipped {
			p.Fail()
		}
	}
}

// checkBackstop stops the agent and the guard of an idle guest, so that only this kernel can stop it.
func (p *pair) checkBackstop() {
	p.awaitCPUReports()
	v, err := p.A.CreateFirmwareGuest(p.Context(), "idle", "--protection", "restart", "--nic", "bridge=br0", "--start")
	p.must(err)
	_, err = p.WaitUntilProtected(p.Context(), 1, waitTimeout)
	p.must(err)
	qemu := p.A.QEMUPID(p.Context(), v.UUID)
	parent, err := lab.ParentPID(qemu)
	p.must(err)
	p.must(errors.Join(p.A.SignalAgent(syscall.SIGSTOP), lab.SignalProcess(parent, syscall.SIGSTOP)))
	p.must(lab.Eventually(p.Context(), waitTimeout, func() error {
		if p.B.QEMUPID(p.Context(), v.UUID) == 0 {
			return errors.New("the guest has not failed over")
		}
		return nil
	}))
	if log := lab.TailFile(p.A.AgentLogPath(), 200); !guard.IsProcessStopped(qemu) || strings.Contains(log, "will not drop") {
		p.Errorf("the old copy is not stopped, or has no filter: %s", log)
	}
	p.must(errors.Join(lab.SignalProcess(parent, syscall.SIGCONT), p.A.SignalAgent(syscall.SIGCONT)))
	_, err = p.WaitUntilProtected(p.Context(), 1, waitTimeout)
	p.must(err)
	_, err = p.B.RunVmctl(p.Context(), "vm", "rm", "idle", "--force")
	p.must(err)
}

func (p *pair) checkKVMDetected() {
	out, err := exec.CommandContext(p.Context(), "/inner/vmctl", "--output", "json", "doctor").Output()
	var findings []doctor.Finding
	if parseErr := json.Unmarshal(out, &findings); parseErr != nil {
		p.Fatalf("%v, %v: %s", parseErr, err, out)
	}
	for _, f := range findings {
		if f.Subject == "KVM" || f.Subject == "dirty pages" || f.Subject == "guest CPU" {
			p.Logf("%s: %s, %s", f.Subject, f.Grade, f.Found)
			isOldKernel := *suite == "bookworm" && f.Advice == uffd.NewerKernelAdvice
			if f.Grade != doctor.GradeOK && !isOldKernel {
				p.Errorf("%s is %s: %s", f.Subject, f.Grade, f.Found)
			}
		}
	}
	p.Lab, err = lab.New(p.Context(), "/inner/vmctl", p.Logf)
	p.must(err)
	p.owner, p.peer = p.A, p.B
	p.must(errors.Join(p.A.MountHugePageTmpfs(1<<30), p.B.MountHugePageTmpfs(1<<30)))

	// The agent must detect KVM by itself, however slowly KVM responds.
	p.Lab.Accel = "auto"
	p.must(p.A.PowerOn(p.Context()))
	p.must(lab.Eventually(p.Context(), waitTimeout, func() error {
		status, err := p.A.API().Status(p.Context())
		if err == nil && status.Node.Accel != "kvm" {
			err = fmt.Errorf("the agent has found that %s works", status.Node.Accel)
		}
		return err
	}))
	p.must(p.A.PowerCut(p.Context()))
	p.Lab.Accel = "kvm"
	p.must(p.FormCluster(p.Context()))
}

// create starts a protected guest on the owner, checks that it runs under KVM, and waits until its
// replica is in sync.
func (p *pair) create(flags ...string) {
	p.Helper()
	var err error
	if !slices.Contains(flags, "--protection") {
		flags = append(flags, "--protection", "resume")
	}
	p.vm, err = p.owner.CreateGuest(p.Context(), guestFiles, append(flags, "--interval", "2")...)
	p.must(err)
	p.recorder, err = p.StartSplitBrainDetector(p.suiteCtx, p.vm.UUID)
	p.must(err)
	p.firstProof, err = p.WaitForGuestResponse(p.Context(), waitTimeout)
	p.must(err)
	line, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", p.owner.ActiveQEMUPID(p.Context(), p.vm.UUID)))
	p.must(err)
	if !strings.Contains(string(line), "-accel\x00kvm\x00") {
		p.Errorf("the guest does not run under KVM: %q", line)
	}
	p.awaitSynced()
}

// awaitSynced waits until the peer has a checkpoint taken after this call, and returns the guest's
// state.
func (p *pair) awaitSynced() api.VM {
	p.Helper()
	v, err := p.owner.WaitForGuestState(p.Context(), waitTimeout, lab.ReplicaSyncedSince(time.Now()))
	if err != nil {
		p.Fatalf("%v: %+v, checkpoint %+v, replica %+v", err, v.Protection, v.Checkpoint, v.Replica)
	}
	return v
}

func (p *pair) awaitStandby() {
	p.Helper()
	_, err := p.owner.WaitForGuestState(p.Context(), waitTimeout, lab.StandbyQEMUReady)
	p.must(err)
}

// expectResumed checks that the same guest resumes on the peer, from a state no older than the
// checkpoint in saved. It then swaps owner and peer.
func (p *pair) expectResumed(since time.Time, saved api.VM) {
	p.Helper()
	runPeriod, err := p.recorder.WaitForGuestRunningOn(p.Context(), p.peer.Name, since, waitTimeout)
	p.must(err)
	p.Logf("on %s after %v", p.peer.Name, runPeriod.FirstSeen.Sub(since).Round(time.Millisecond))
	proof, err := p.WaitForGuestResponse(p.Context(), waitTimeout)
	p.must(err)
	if proof.Token != p.firstProof.Token || proof.Broken || proof.Counter < runPeriod.FirstStep {
		p.Fatalf("not the guest that was started, or broken: first %+v, then %+v", p.firstProof, proof)
	}
	if minCounter := p.recorder.WorkloadStepCountAt(saved.Checkpoint.Time.Time); runPeriod.FirstStep < minCounter {
		p.Errorf("the guest resumes at counter %d, but checkpoint %d has counter %d", runPeriod.FirstStep, saved.Checkpoint.Sequence, minCounter)
	}
	p.owner, p.peer = p.peer, p.owner
}

// failOver cuts the owner's power, and restores it once the guest has resumed on the peer. The
// guest-resumed event must contain want.
func (p *pair) failOver(want string) {
	p.Helper()
	saved, since := p.awaitSynced(), time.Now()
	p.must(p.owner.PowerCut(p.Context()))
	p.expectResumed(since, saved)
	p.powerCuts++
	var message string
	p.must(lab.Eventually(p.Context(), waitTimeout, func() error { // the event is recorded after the guest resumes
		err := p.owner.API().Events(p.Context(), api.EventFilter{Since: since}, func(e api.Event) error {
			if e.Kind == "guest-resumed" {
				message = e.Message
			}
			return nil
		})
		if err == nil && message == "" {
			err = errors.New("there is no event guest-resumed")
		}
		return err
	}))
	if p.Log(message); !strings.Contains(message, want) {
		p.Errorf("%s does not say %q", message, want)
	}
	p.must(p.peer.PowerOn(p.Context()))
}

// lastEventMessage returns the message of the owner's latest event of the given kind, or "".
func (p *pair) lastEventMessage(kind string) (text string) {
	p.Helper()
	p.must(p.owner.API().Events(p.Context(), api.EventFilter{}, func(e api.Event) error {
		if e.Kind == kind {
			text = e.Message
		}
		return nil
	}))
	return text
}

func (p *pair) startProtectedGuest() {
	p.create("--initrd", guestFiles.GuestAgentInitrd, "--append", kernelArgs+" guest.agent=1")
	p.awaitStandby()
}

// checkDirtyTracking verifies all guest memory against the replica: dirty page tracking must also
// catch KVM's own writes.
func (p *pair) checkDirtyTracking() {
	v := p.afterCheckpoints(p.awaitSynced(), 3)
	p.Logf("pause %v ms, %d bytes", v.Checkpoint.PauseMS, v.Checkpoint.Bytes)
	out, err := p.owner.RunVmctl(p.Context(), "vm", "verify", lab.GuestName)
	p.Logf("%s: %s", v.Protection.DirtyTracking, out)
	if err != nil || !strings.HasPrefix(v.Protection.DirtyTracking, "uffd") || p.lastEventMessage("memory-compared") != "" {
		p.Errorf("the dirty pages are not tracked: %s %s; %v", v.Protection.DirtyTrackingReason, p.lastEventMessage("memory-compared"), err)
	}
}

func (p *pair) checkFailoverWithStandby() { p.failOver("by its standby") }

// checkRepeatedFailovers fails the same guest over until it has survived -kvm.cuts power cuts. The
// guest must never reboot, and its workload's hash chain must stay unbroken. The test does not
// require a standby QEMU to be ready before each cut.
func (p *pair) checkRepeatedFailovers() {
	for p.powerCuts < *wantPowerCuts {
		p.failOver("resumed here")
	}
}

func (p *pair) checkClock() {
	p.must(lab.Eventually(p.Context(), waitTimeout, func() error {
		asked := time.Now()
		clock, err := p.GuestClock(p.Context())
		if behind := asked.Sub(clock); err == nil && behind.Abs() > time.Second {
			err = fmt.Errorf("the guest's clock is %v behind", behind)
		}
		return err
	}))
	p.Log(p.lastEventMessage("clock-set"))
}

func (p *pair) checkSwitchover() {
	saved, since := p.awaitSynced(), time.Now()
	_, err := p.owner.RunVmctl(p.Context(), "node", "maintenance", "on")
	p.must(err)
	p.expectResumed(since, saved)
	runPeriods := p.recorder.GuestRunPeriods()
	if turn := runPeriods[len(runPeriods)-2:]; turn[1].FirstStep <= turn[0].LastStep {
		p.Errorf("work was lost: %+v", turn)
	}
	_, err = p.peer.RunVmctl(p.Context(), "node", "maintenance", "off")
	p.must(err)
}

func (p *pair) checkReboot() {
	p.awaitSynced()
	since := time.Now()
	p.must(lab.RunInNetNamespace(p.SwitchNetNamespace(), func() error {
		conn, err := net.DialTimeout("tcp", lab.GuestAddr+":80", 5*time.Second)
		if err != nil {
			return err
		}
		defer conn.Close()
		_, err = fmt.Fprintf(conn, "GET /reboot HTTP/1.0\r\n\r\n")
		_, readErr := io.ReadAll(conn)
		return errors.Join(err, readErr)
	}))
	runPeriod, err := p.recorder.WaitForGuestRunningOn(p.Context(), p.owner.Name, since, waitTimeout)
	p.must(err)
	p.firstProof, err = p.WaitForGuestResponse(p.Context(), waitTimeout)
	if err != nil || p.firstProof.Token != runPeriod.BootID || p.firstProof.Broken || p.firstProof.Boots != 2 {
		p.Fatalf("after its reboot: %+v, %v", p.firstProof, err)
	}
	p.Logf("booted after %v", runPeriod.FirstSeen.Sub(since).Round(time.Millisecond))
}

func (p *pair) checkFailoverWithoutStandby() {
	_, err := p.owner.RunVmctl(p.Context(), "vm", "set", lab.GuestName, "--standby=false")
	p.must(err)
	_, err = p.owner.WaitForGuestState(p.Context(), waitTimeout, func(v api.VM) error {
		if v.Replica == nil || v.Replica.Standby != api.StandbyOff {
			return fmt.Errorf("a standby although there is to be none: %+v", v.Replica)
		}
		return nil
	})
	p.must(err)
	p.failOver("started for it")
	p.removeGuest()
}

// removeGuest reports any split brain or corruption that the recorder saw, and removes the guest.
func (p *pair) removeGuest() {
	p.Helper()
	for _, overlap := range p.recorder.Stop() {
		p.Error("the guest ran twice, or is broken:", overlap)
	}
	if p.Failed() {
		p.FailNow() // removing the guest would delete the QEMU logs that dumpLogs prints
	}
	p.awaitSynced()
	for _, args := range [][]string{{"vm", "stop", lab.GuestName, "--timeout", "60s"}, {"vm", "rm", lab.GuestName}} {
		_, err := p.owner.RunVmctl(p.Context(), args...)
		p.must(err)
	}
}

func (p *pair) checkFastPath() {
	p.awaitCPUReports()
	p.create("--cpus", "2", "--queues", "2", "--cpu", "auto", "--display", "vnc", "--append", kernelArgs)
	p.awaitStandby()
	pid := p.owner.ActiveQEMUPID(p.Context(), p.vm.UUID)
	for _, option := range []string{"vhost=on,queues=2", "num-queues=2", "+avx2"} {
		if !lab.FileContains(fmt.Sprintf("/proc/%d/cmdline", pid), option) {
			p.Errorf("QEMU was started without %s", option)
		}
	}
	if log := lab.TailFile(filepath.Join(p.owner.StateDir(), "guests", p.vm.UUID, "qemu.log"), 20); strings.Contains(log, "vhost") {
		p.Errorf("QEMU complains of vhost-net: %s", log)
	}
	p.checkDirtyTracking()
	p.checkSwap()
	p.failOver("by its standby")
	p.checkDirtyTracking()
	p.removeGuest()
}

// awaitCPUReports waits until both nodes have reported their CPU model. A restarted agent on a busy
// host may need more than a minute, and until then a new guest gets a baseline CPU without the
// Hyper-V synthetic interrupt controller (SynIC). `vm set --cpu auto` is refused during that time,
// so the function retries that command on a temporary guest.
func (p *pair) awaitCPUReports() {
	p.Helper()
	_, err := p.owner.RunVmctl(p.Context(), "vm", "create", "probe", "--protection", "none", "--memory", "64M", "--disk", "1M")
	p.must(err)
	p.must(lab.Eventually(p.Context(), waitTimeout, func() error {
		_, err := p.owner.RunVmctl(p.Context(), "vm", "set", "probe", "--cpu", "auto")
		return err
	}))
	_, err = p.owner.RunVmctl(p.Context(), "vm", "rm", "probe", "--force")
	p.must(err)
}
