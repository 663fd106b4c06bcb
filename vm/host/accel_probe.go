package host

import (
	"bytes"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/vm/tether"
)

// Accelerator names, as used by QEMU and in AccelProbeResult.Accel.
const (
	KVM = "kvm"
	TCG = "tcg"
)

// Probe time limits. With a working KVM, a probe takes 0.3 s.
const (
	quickProbeTimeout = 3 * time.Second // the most that a probe may delay the agent's start
	maxProbeTimeout   = 90 * time.Second

	// conclusiveCPUTime is the CPU time after which an unfinished probe counts as a failure. A KVM
	// that needs so much CPU time is slower than TCG, regardless of other load on the host.
	conclusiveCPUTime = 30 * time.Second
)

// AccelProbeResult states which accelerator works on this host, and why.
type AccelProbeResult struct {
	Accel string `json:"accel"` // KVM or TCG
	// Reason describes the finding in one sentence without a final period.
	Reason string `json:"reason"`
	// Pending means that the test guest timed out before it had enough CPU time to show whether KVM
	// works. A longer probe, or one on a less loaded host, may still succeed.
	Pending bool `json:"-"`

	// Passing means that the failure may be transient, so the result must not be cached. For
	// example, KVM's modules may be loaded later, or another hypervisor may release the CPU.
	Passing bool `json:"-"`
}

// ProbeKVM runs the test guest under KVM for at most timeout. qemu and firmware are the paths that
// real guests use. ProbeKVM fails only if ctx ends or QEMU cannot be started.
func ProbeKVM(ctx context.Context, qemu, firmware string, timeout time.Duration) (AccelProbeResult, error) {
	probe := accelProbe{
		qemu: qemu, firmware: firmware, accel: KVM, cpu: "max", cpus: 2,
		timeout: timeout, conclusiveCPUTime: conclusiveCPUTime, hasHardware: hasHardwareVirtualization(),
	}
	return probeKVM(ctx, probe, kvmDeviceProblem("/dev/kvm"))
}

func (r AccelProbeResult) logTo(log *slog.Logger) {
	switch {
	case r.Accel == KVM:
		log.Info("guests run with KVM", "reason", r.Reason)
	case r.Pending:
		log.Warn("the KVM test was inconclusive; will retry", "reason", r.Reason)
	default:
		log.Warn("guests run slowly with TCG, because KVM does not work on this host", "reason", r.Reason)
	}
}

// probeKVM runs the probe and judges its outcome. A non-empty deviceProblem skips the probe and
// becomes the reason.
func probeKVM(ctx context.Context, t accelProbe, deviceProblem string) (AccelProbeResult, error) {
	if deviceProblem != "" {
		return AccelProbeResult{Accel: TCG, Reason: deviceProblem, Passing: true}, nil
	}
	if !t.hasHardware {
		t.timeout = min(t.timeout, quickProbeTimeout) // without hardware support, waiting longer cannot help
	}
	started := time.Now()
	o, err := t.run(ctx, guestImage)
	if err != nil {
		return AccelProbeResult{}, err
	}
	reason := o.failureReason(t.timeout)
	if reason == "" {
		return AccelProbeResult{Accel: KVM, Reason: fmt.Sprintf("a test guest ran to its end in %d ms", time.Since(started).Milliseconds())}, nil
	}
	if !t.hasHardware {
		return AccelProbeResult{Accel: TCG, Reason: reason + "; the CPU has neither vmx nor svm, so KVM cannot run guests here"}, nil
	}
	return AccelProbeResult{
		Accel: TCG, Reason: reason, Pending: o.timedOut && !o.wrongResult && !o.kvmError && o.cpuTime < t.conclusiveCPUTime,
		Passing: !o.timedOut && !o.kvmError && o.stage == 0, // the guest never started
	}, nil
}

// kvmDeviceProblem returns why the KVM device is unusable, or "" if it is usable. It is a variable
// so that tests can replace it.
var kvmDeviceProblem = func(device string) string {
	f, err := os.OpenFile(device, os.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return err.Error()
	}
	defer f.Close()
	const getAPIVersion = 0xae00
	if version, err := unix.IoctlRetInt(int(f.Fd()), getAPIVersion); err != nil || version != 12 {
		return fmt.Sprintf("%s does not support KVM API version 12 (got %d, %v)", device, version, err)
	}
	return ""
}

// failureReason describes why the probe failed, or returns "" if it succeeded.
func (o *probeOutcome) failureReason(timeout time.Duration) string {
	at := ", when " + o.activity()
	if o.message != "" && !o.timedOut {
		at += ": " + o.message
	}
	switch {
	case o.wrongResult:
		return "a test guest got a wrong result from KVM" + at
	case o.kvmError:
		return "KVM gave up on a test guest" + at
	case o.finished:
		return ""
	case o.timedOut && o.chunks > 1:
		return fmt.Sprintf("a test guest under KVM did not end within %v%s, about %d million a second",
			timeout, at, int64(float64(o.chunks-1)*chunkInstructions/1e6/max(o.chunkTime.Seconds(), 1e-6)))
	case o.timedOut:
		return fmt.Sprintf("a test guest under KVM did not end within %v%s", timeout, at)
	}
	return "QEMU with KVM ended early (" + o.status + ")" + at
}

// hasHardwareVirtualization reports whether the host's CPU has the vmx or svm flag.
func hasHardwareVirtualization() bool {
	data, err := os.ReadFile("/proc/cpuinfo")
	if err != nil {
		return true // unknown, so do not blame the CPU
	}
	for line := range bytes.Lines(data) {
		if name, flags, ok := strings.Cut(string(line), ":"); ok && strings.TrimSpace(name) == "flags" {
			padded := " " + strings.TrimSpace(flags) + " "
			return strings.Contains(padded, " vmx ") || strings.Contains(padded, " svm ")
		}
	}
	return true
}

// accelProbe configures one run of the test guest.
type accelProbe struct {
	qemu, firmware    string
	accel, cpu        string
	cpus              int
	timeout           time.Duration
	conclusiveCPUTime time.Duration // CPU time after which an unfinished run counts as a failure
	hasHardware       bool          // the CPU has vmx or svm
	env               []string      // nil inherits the environment
}

// probeOutcome is the raw result of an accelProbe.
type probeOutcome struct {
	guestProgress
	timedOut  bool          // the timeout expired
	kvmError  bool          // QEMU reported a KVM internal error
	status    string        // QEMU's exit status, if it exited on its own
	message   string        // first lines of QEMU's standard error
	chunkTime time.Duration // time from the first batch of the test guest's busy loop to the last
	cpuTime   time.Duration // CPU time used by QEMU
}

func (t accelProbe) qemuArgs() []string {
	return []string{
		"-nodefaults", "-no-user-config", "-vga", "none", "-display", "none",
		"-machine", "q35", "-accel", t.accel, "-cpu", t.cpu, "-m", "64M", "-smp", strconv.Itoa(t.cpus),
		"-drive", "if=pflash,format=raw,readonly=on,file=" + strings.ReplaceAll(t.firmware, ",", ",,"),
		"-kernel", "/proc/self/fd/3", // the first of ExtraFiles
		"-chardev", "stdio,id=out,signal=off", "-serial", "chardev:out",
		"-no-reboot", // exit on a triple fault
	}
}

// run starts QEMU and waits until it has exited. It fails only if ctx ends or QEMU cannot be
// started.
func (t accelProbe) run(ctx context.Context, image []byte) (probeOutcome, error) {
	file, err := guestFile(image)
	if err != nil {
		return probeOutcome{}, err
	}
	defer file.Close()
	runCtx, cancel := context.WithTimeout(ctx, t.timeout)
	defer cancel()
	cmd := exec.CommandContext(runCtx, t.qemu, t.qemuArgs()...)
	cmd.Dir, cmd.Env = "/", t.env
	cmd.ExtraFiles = append(cmd.ExtraFiles, file)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.WaitDelay = time.Second // a child of QEMU may keep the pipes open
	output := &probeWatcher{stop: cancel}
	cmd.Stdout, cmd.Stderr = output.guestWriter(), output.stderrWriter()

	// Keep this thread alive while QEMU runs, because the parent-death signal kills QEMU when the
	// thread that started it exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	group, err := tether.Start(cmd)
	if err != nil {
		return probeOutcome{}, fmt.Errorf("start QEMU to test %s: %w", t.accel, err)
	}
	defer group.Kill()

	err = cmd.Wait()
	if ctx.Err() != nil {
		return probeOutcome{}, ctx.Err()
	}
	o := output.outcome()
	o.cpuTime = cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	o.timedOut = errors.Is(runCtx.Err(), context.DeadlineExceeded)
	if runCtx.Err() == nil || (err == nil && !o.finished) {
		o.status = cmd.ProcessState.String()
	}
	return o, nil
}

// probeWatcher parses the output of the guest and QEMU, and stops the probe as soon as the outcome
// is known.
type probeWatcher struct {
	stop func()

	mu          sync.Mutex
	o           probeOutcome
	stderr      []byte
	first, last time.Time // when the first and the last batch of the busy loop ended
}

const maxStderrBytes = 2048

// kvmInternalError is what QEMU prints before it stops a guest permanently.
var kvmInternalError = []byte("KVM internal error")

type writerFunc func([]byte) (int, error)

func (w writerFunc) Write(b []byte) (int, error) { return w(b) }

func (w *probeWatcher) guestWriter() io.Writer {
	return writerFunc(func(b []byte) (int, error) {
		w.mu.Lock()
		defer w.mu.Unlock()
		for _, c := range b {
			if w.o.wrongResult || w.o.finished {
				break
			}
			if w.o.consume(c) {
				w.stop()
			}
			if c == stageRun {
				w.last = time.Now()
				if w.first.IsZero() {
					w.first = w.last
				}
			}
		}
		return len(b), nil
	})
}

func (w *probeWatcher) stderrWriter() io.Writer {
	return writerFunc(func(b []byte) (int, error) {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.stderr = append(w.stderr, b[:min(len(b), maxStderrBytes-len(w.stderr))]...)
		if bytes.Contains(w.stderr, kvmInternalError) {
			w.o.kvmError = true
			w.stop()
		}
		return len(b), nil
	})
}

// outcome returns the result. It must be called after both writers have finished.
func (w *probeWatcher) outcome() probeOutcome {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.o.chunkTime = w.last.Sub(w.first)
	w.o.message = firstLines(string(w.stderr))
	return w.o
}

// firstLines joins the first two lines of s into one.
func firstLines(s string) string {
	lines := strings.Split(strings.TrimSpace(s), "\n")
	return strings.Join(lines[:min(len(lines), 2)], "; ")
}

// guestImage is the tiny guest that ProbeKVM boots to test KVM. It is assembled from guest/guest.S.
//
//go:embed guest/guest.bin
var guestImage []byte

// Bytes that the test guest writes to its serial port.
const (
	stageRun  = '.' // written after each batch of the test guest's busy loop
	stageEnd  = 'O' // first letter of the final "OK" line
	wrongMark = '!'

	chunkInstructions = 4_000_000
)

// stages lists, in order, the letters that the test guest prints to show its progress, each with
// what the guest does next.
var stages = []struct {
	letter   byte
	activity string
}{
	{'R', "leaving real mode"},
	{'L', "starting in long mode"},
	{'C', "identifying the CPU, reading its clock and registers, cmpxchg16b, SSE"},
	{'X', "taking exceptions"},
	{stageRun, "running plain kernel instructions"},
	{'P', "taking page faults"},
	{'I', "waiting for the board's timer"},
	{'T', "waiting for the CPU's timer"},
	{'U', "running user mode"},
	{'S', "starting a second CPU"},
}

// guestProgress is the state parsed from the test guest's output so far.
type guestProgress struct {
	stage       byte // last marker, or 0 before the first
	chunks      int  // number of completed batches of the busy loop
	wrongResult bool
	finished    bool
}

// consume processes one output byte and reports whether the guest has finished or failed.
func (p *guestProgress) consume(b byte) bool {
	switch b {
	case wrongMark:
		p.wrongResult = true
	case '\n':
		p.finished = p.stage == stageEnd
	case stageRun:
		p.stage = b
		p.chunks++
	case stageEnd:
		p.stage = b
	default:
		for i := range stages {
			if stages[i].letter == b {
				p.stage = b
			}
		}
	}
	return p.wrongResult || p.finished
}

func (p *guestProgress) activity() string {
	for i := range stages {
		if stages[i].letter == p.stage {
			return stages[i].activity
		}
	}
	if p.stage == stageEnd {
		return "ending"
	}
	return "running the firmware"
}

// guestFile returns the image as a memfd, which needs no cleanup on disk.
func guestFile(image []byte) (*os.File, error) {
	fd, err := unix.MemfdCreate("accel-guest", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create a file for the test guest: %w", err)
	}
	f := os.NewFile(uintptr(fd), "accel-guest")
	if _, err := f.Write(image); err != nil {
		f.Close()
		return nil, fmt.Errorf("write the test guest: %w", err)
	}
	return f, nil
}
