package host

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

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
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	cmd.WaitDelay = time.Second // a child of QEMU may keep the pipes open
	output := &probeWatcher{stop: cancel}
	cmd.Stdout, cmd.Stderr = output.guestWriter(), output.stderrWriter()

	// Keep this thread alive while QEMU runs, because the parent-death signal kills QEMU when the
	// thread that started it exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := cmd.Start(); err != nil {
		return probeOutcome{}, fmt.Errorf("start QEMU to test %s: %w", t.accel, err)
	}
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
