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
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/doctor"
	"vmctl/node/e2e/lab"
	"vmctl/vm/guard"
)

// step is one stage of the inner test. It starts from the state that the previous step left.
type step struct {
	name string
	run  func(*pair)
}

var (
	proof     = step{"the proof of the accelerator", (*pair).proof}
	fastPath  = step{"two CPUs, a screen, vhost-net and swap", (*pair).twoCPUs}
	onlyReads = step{"a guest with a SynIC that only reads", (*pair).reader}
)

// suites maps each Debian release that the emulated host can run to its steps. The bookworm kernel
// tracks dirty pages synchronously; trixie has the asynchronous mode and QEMU 10.
var suites = map[string][]step{
	"bookworm": {
		proof,
		{"a protected guest", (*pair).protected},
		{"a power cut with a standby", (*pair).cutWithStandby},
		{"the clock after a resume", (*pair).clock},
		{"dirty page tracking", (*pair).tracked},
		{"a handover", (*pair).handover},
		{"more power cuts", (*pair).moreCuts},
		{"a reboot after a resume", (*pair).reboot},
		{"a power cut without a standby", (*pair).cutWithoutStandby},
		fastPath,
		onlyReads,
		{"limits by cgroup v2, and a CPU that comes and goes", (*pair).limits},
	},
	"trixie": {proof, fastPath, onlyReads},
}

// selectedSteps returns the steps of the chosen suite that match -kvm.steps. The first step, which
// creates the lab, is always included.
func steps() []step {
	return slices.DeleteFunc(slices.Clone(suites[*suite]), func(s step) bool { return s.name != proof.name && !regexp.MustCompile(*only).MatchString(s.name) })
}

// waitTimeout limits every wait in the emulated host. Emulation is slow, and so may be the test
// machine.
const patience = 2 * time.Minute

// guestFiles are the test guest's files on the emulated host's second disk.
var guest = lab.GuestFiles{Kernel: "/inner/kernel", Initrd: "/inner/initrd", AgentInitrd: "/inner/initrd.agent", Disk: "/inner/guest.raw"}

// kernelArgs selects a light workload, because guest work is expensive in an emulated host.
var line = lab.KernelLine() + " guest.rate=2 guest.dirty=64K"

// pair is a two-host lab that runs one guest at a time.
type pair struct {
	*lab.Lab
	*testing.T                   // the current step
	life         context.Context // spans all steps, because the recorder outlives a step
	owner, other *lab.Host
	vm           api.VM
	recorder     *lab.Recorder
	first        lab.Proof
	cuts         int // power cuts that the guest has survived
}

// runInside runs the steps in the emulated host, and prints each result for the outer test.
func inside(t *testing.T) {
	p := &pair{life: t.Context()}
	defer func() {
		if p.Lab != nil {
			_ = p.Close()
		}
	}()
	for _, s := range steps() {
		passed := t.Run(s.name, func(t *testing.T) {
			p.T = t
			if p.Lab != nil {
				p.Lab.Log = t.Logf
			}
			s.run(p)
		})
		if !passed {
			p.tell()
			fmt.Printf("\n%s%s failed\n", stepEnded, s.name)
			return
		}
		fmt.Printf("\n%s%s passed\n", stepEnded, s.name)
	}
}

func (p *pair) must(err error) {
	p.Helper()
	must(p.T, err)
}

// dumpLogs prints the agents' logs, the guest's console and the recorded stints after a failure.
func (p *pair) tell() {
	if p.Lab == nil {
		return
	}
	for _, h := range p.Hosts() {
		fmt.Printf("--- log of %s\n", h.Name)
		for line := range strings.Lines(lab.Tail(h.LogFile(), 400)) {
			if !strings.Contains(line, "the lease connection is down") { // logged every second after a power cut
				fmt.Print(line)
			}
		}
		if console := h.Console(p.vm.UUID); console != "" {
			fmt.Printf("--- the guest's console on %s\n%s\n", h.Name, console)
		}
	}
	if p.recorder != nil {
		fmt.Printf("--- stints %+v\n", p.recorder.Stints())
	}
}

func (p *pair) proof() {
	out, err := exec.CommandContext(p.Context(), "/inner/vmctl", "--output", "json", "doctor").Output()
	var findings []doctor.Finding
	if failed := json.Unmarshal(out, &findings); failed != nil {
		p.Fatalf("%v, %v: %s", failed, err, out)
	}
	for _, f := range findings {
		if f.Subject == "KVM" || f.Subject == "dirty pages" || f.Subject == "guest CPU" {
			p.Logf("%s: %s, %s", f.Subject, f.Grade, f.Found)
			if f.Grade != doctor.Good {
				p.Errorf("%s is %s: %s", f.Subject, f.Grade, f.Found)
			}
		}
	}
	p.Lab, err = lab.New(p.Context(), "/inner/vmctl", p.Logf)
	p.must(err)
	p.owner, p.other = p.A, p.B
	p.must(errors.Join(p.A.HugeRAM(1<<30), p.B.HugeRAM(1<<30)))

	// The agent must detect KVM by itself, however slowly KVM responds.
	p.Lab.Accel = "auto"
	p.must(p.A.PowerOn(p.Context()))
	p.must(lab.Eventually(p.Context(), patience, func() error {
		status, err := p.A.API().Status(p.Context())
		if err == nil && status.Node.Accel != "kvm" {
			err = fmt.Errorf("the agent has found that %s works", status.Node.Accel)
		}
		return err
	}))
	p.must(p.A.PowerCut(p.Context()))
	p.Lab.Accel = "kvm"
	p.must(p.Form(p.Context()))
}

// create starts a protected guest on the owner, checks that it runs under KVM, and waits until its
// replica is in sync.
func (p *pair) create(flags ...string) {
	p.Helper()
	var err error
	p.vm, err = p.owner.CreateGuest(p.Context(), guest, append(flags, "--protection", "resume", "--interval", "2")...)
	p.must(err)
	p.recorder, err = p.Record(p.life, p.vm.UUID)
	p.must(err)
	p.first, err = p.WaitAnswer(p.Context(), patience)
	p.must(err)
	line, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", p.owner.QEMU(p.Context(), p.vm.UUID)))
	p.must(err)
	if !strings.Contains(string(line), "-accel\x00kvm\x00") {
		p.Errorf("the guest does not run under KVM: %q", line)
	}
	p.synced()
}

// awaitSynced waits until the peer has a checkpoint taken after this call, and returns the guest's
// state.
func (p *pair) synced() api.VM {
	p.Helper()
	v, err := p.owner.WaitState(p.Context(), patience, lab.SyncedSince(time.Now()))
	if err != nil {
		p.Fatalf("%v: %+v, checkpoint %+v, replica %+v", err, v.Protection, v.Checkpoint, v.Replica)
	}
	return v
}

func (p *pair) covered() {
	p.Helper()
	_, err := p.owner.WaitState(p.Context(), patience, lab.Covered)
	p.must(err)
}

// expectResumed checks that the same guest resumes on the peer, from a state no older than the
// checkpoint in saved. It then swaps owner and peer.
func (p *pair) resumed(since time.Time, saved api.VM) {
	p.Helper()
	stint, err := p.recorder.WaitOn(p.Context(), p.other.Name, since, patience)
	p.must(err)
	p.Logf("on %s after %v", p.other.Name, stint.First.Sub(since).Round(time.Millisecond))
	proof, err := p.WaitAnswer(p.Context(), patience)
	p.must(err)
	if proof.Token != p.first.Token || proof.Broken || proof.Counter < stint.From {
		p.Fatalf("not the guest that was started, or broken: first %+v, then %+v", p.first, proof)
	}
	if least := p.recorder.CounterAt(saved.Checkpoint.Time.Time); stint.From < least {
		p.Errorf("it goes on at counter %d, but checkpoint %d has counter %d", stint.From, saved.Checkpoint.Sequence, least)
	}
	p.owner, p.other = p.other, p.owner
}

// failOver cuts the owner's power, and restores it once the guest has resumed on the peer. The
// guest-resumed event must contain want.
func (p *pair) cut(word string) {
	p.Helper()
	saved, since := p.synced(), time.Now()
	p.must(p.owner.PowerCut(p.Context()))
	p.resumed(since, saved)
	p.cuts++
	var said string
	p.must(lab.Eventually(p.Context(), patience, func() error { // the event is recorded after the guest resumes
		err := p.owner.API().Events(p.Context(), api.EventFilter{Since: since}, func(e api.Event) error {
			if e.Kind == "guest-resumed" {
				said = e.Message
			}
			return nil
		})
		if err == nil && said == "" {
			err = errors.New("there is no event guest-resumed")
		}
		return err
	}))
	if p.Log(said); !strings.Contains(said, word) {
		p.Errorf("%s does not say %q", said, word)
	}
	p.must(p.other.PowerOn(p.Context()))
}

// lastEventMessage returns the message of the owner's latest event of the given kind, or "".
func (p *pair) event(kind string) (text string) {
	p.Helper()
	p.must(p.owner.API().Events(p.Context(), api.EventFilter{}, func(e api.Event) error {
		if e.Kind == kind {
			text = e.Message
		}
		return nil
	}))
	return text
}

func (p *pair) protected() {
	p.create("--initrd", guest.AgentInitrd, "--append", line+" guest.agent=1")
	p.covered()
}

// checkDirtyTracking verifies all guest memory against the replica: dirty page tracking must also
// catch KVM's own writes.
func (p *pair) tracked() {
	v := p.afterCheckpoints(p.synced(), 3)
	p.Logf("pause %v ms, %d bytes", v.Checkpoint.PauseMS, v.Checkpoint.Bytes)
	said, err := p.owner.CLI(p.Context(), "vm", "verify", lab.GuestName)
	if p.Logf("%s: %s", v.Protection.DirtyTracking, said); err != nil || !strings.HasPrefix(v.Protection.DirtyTracking, "uffd") || p.event("memory-compared") != "" {
		p.Errorf("the dirty pages are not tracked: %s %s; %v", v.Protection.DirtyTrackingReason, p.event("memory-compared"), err)
	}
}

func (p *pair) cutWithStandby() { p.cut("by its standby") }

// checkRepeatedFailovers fails the same guest over until -kvm.cuts is reached. The guest's token
// and hash chain must survive every failover. A standby does not have to be ready in time.
func (p *pair) moreCuts() {
	for p.cuts < *wanted {
		p.cut("resumed here")
	}
}

func (p *pair) clock() {
	p.must(lab.Eventually(p.Context(), patience, func() error {
		asked := time.Now()
		clock, err := p.AskClock(p.Context())
		if behind := asked.Sub(clock); err == nil && behind.Abs() > time.Second {
			err = fmt.Errorf("the guest's clock is %v behind", behind)
		}
		return err
	}))
	p.Log(p.event("clock-set"))
}

func (p *pair) handover() {
	saved, since := p.synced(), time.Now()
	_, err := p.owner.CLI(p.Context(), "node", "maintenance", "on")
	p.must(err)
	p.resumed(since, saved)
	stints := p.recorder.Stints()
	if turn := stints[len(stints)-2:]; turn[1].From <= turn[0].To {
		p.Errorf("work was lost: %+v", turn)
	}
	_, err = p.other.CLI(p.Context(), "node", "maintenance", "off")
	p.must(err)
}

func (p *pair) reboot() {
	p.synced()
	since := time.Now()
	p.must(lab.InNamespace(p.SwitchNS(), func() error {
		conn, err := net.DialTimeout("tcp", lab.GuestAddr+":80", 5*time.Second)
		if err != nil {
			return err
		}
		defer conn.Close()
		_, err = fmt.Fprintf(conn, "GET /reboot HTTP/1.0\r\n\r\n")
		_, read := io.ReadAll(conn)
		return errors.Join(err, read)
	}))
	stint, err := p.recorder.WaitOn(p.Context(), p.owner.Name, since, patience)
	p.must(err)
	if p.first, err = p.WaitAnswer(p.Context(), patience); err != nil || p.first.Token != stint.Token || p.first.Broken || p.first.Boots != 2 {
		p.Fatalf("after its reboot: %+v, %v", p.first, err)
	}
	p.Logf("booted after %v", stint.First.Sub(since).Round(time.Millisecond))
}

func (p *pair) cutWithoutStandby() {
	_, err := p.owner.CLI(p.Context(), "vm", "set", lab.GuestName, "--standby=false")
	p.must(err)
	_, err = p.owner.WaitState(p.Context(), patience, func(v api.VM) error {
		if v.Replica == nil || v.Replica.Standby != api.StandbyOff {
			return fmt.Errorf("a standby although there is to be none: %+v", v.Replica)
		}
		return nil
	})
	p.must(err)
	p.cut("started for it")
	p.end()
}

// removeGuest reports any split brain or corruption that the recorder saw, and removes the guest.
func (p *pair) end() {
	p.Helper()
	for _, overlap := range p.recorder.Stop() {
		p.Error("the guest ran twice, or is broken:", overlap)
	}
	p.synced()
	for _, args := range [][]string{{"vm", "stop", lab.GuestName, "--timeout", "60s"}, {"vm", "rm", lab.GuestName}} {
		_, err := p.owner.CLI(p.Context(), args...)
		p.must(err)
	}
}

func (p *pair) twoCPUs() {
	p.awaitCPUReports()
	p.create("--cpus", "2", "--cpu", "auto", "--display", "vnc", "--append", line)
	p.covered()
	pid := p.owner.QEMU(p.Context(), p.vm.UUID)
	for _, option := range []string{"vhost=on,queues=2", "num-queues=2", "+avx2"} {
		if !lab.Contains(fmt.Sprintf("/proc/%d/cmdline", pid), option) {
			p.Errorf("QEMU was started without %s", option)
		}
	}
	if log := lab.Tail(filepath.Join(p.owner.StateDir(), "guests", p.vm.UUID, "qemu.log"), 20); strings.Contains(log, "vhost") {
		p.Errorf("QEMU complains of vhost-net: %s", log)
	}
	p.tracked()
	p.swapped()
	p.cut("by its standby")
	p.tracked()
	p.end()
}

func (p *pair) limits() {
	ctx := p.Context()
	p.owner.Groups = true
	p.must(p.owner.KillAgent())
	p.must(p.owner.StartAgent(ctx))
	g, err := lab.NewShell(ctx, p.owner, "hog", lab.GuestAddr, guest, "--max-cpus", "2", "--memory-max", "300M")
	p.must(err)
	set := func(flags ...string) {
		_, err := p.owner.CLI(ctx, append([]string{"vm", "set", "hog"}, flags...)...)
		p.must(err)
	}
	set("--cpus", "2")
	p.must(g.Says(ctx, "echo 1 >/sys/devices/system/cpu/cpu1/online; nproc", "2"))
	set("--cpus", "1")
	p.must(g.Says(ctx, "nproc; (while :; do :; done &)", "1"))
	set("--cpu-limit", "0.3")
	pid := p.owner.Process(ctx, g.UUID)
	busy := lab.Busy(pid, 5*time.Second)
	if p.Logf("it takes %.3f of 0.3 processors", busy); busy > 0.33 || busy < 0.1 {
		p.Error("that is not its limit")
	}
	if !lab.Contains(fmt.Sprintf("/sys/fs/cgroup/vmctl-guest-%d/memory.max", pid), fmt.Sprint(300<<20)) || guard.Of(pid) == 0 {
		p.Error("it has no limit of memory, or no jail")
	}
}

// awaitCPUReports waits until both nodes have reported their CPU model. A restarted agent on a busy
// host may need more than a minute, and until then a new guest gets a baseline CPU without the
// Hyper-V SynIC. `vm set --cpu auto` is refused during that time, which serves as the probe.
func (p *pair) awaitCPUReports() {
	p.Helper()
	_, err := p.owner.CLI(p.Context(), "vm", "create", "probe", "--memory", "64M", "--disk", "1M")
	p.must(err)
	p.must(lab.Eventually(p.Context(), patience, func() error {
		_, err := p.owner.CLI(p.Context(), "vm", "set", "probe", "--cpu", "auto")
		return err
	}))
	_, err = p.owner.CLI(p.Context(), "vm", "rm", "probe", "--force")
	p.must(err)
}
