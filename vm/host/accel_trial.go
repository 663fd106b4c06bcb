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
type trial struct {
	qemu, firmware string
	accel, cpu     string
	cpus           int
	bound          time.Duration
	enough         time.Duration // CPU time after which an unfinished run counts as a failure
	hardware       bool          // the CPU has vmx or svm
	env            []string      // nil inherits the environment
}

// probeOutcome is the raw result of an accelProbe.
type outcome struct {
	progress
	late    bool          // the timeout expired
	gaveUp  bool          // QEMU reported a KVM internal error
	status  string        // QEMU's exit status, if it exited on its own
	message string        // first lines of QEMU's standard error
	chunked time.Duration // time from the first instruction chunk to the last
	cpuTime time.Duration // CPU time used by QEMU
}

func (t trial) line() []string {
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
func (t trial) run(ctx context.Context, image []byte) (outcome, error) {
	file, err := guestFile(image)
	if err != nil {
		return outcome{}, err
	}
	defer file.Close()
	bounded, cancel := context.WithTimeout(ctx, t.bound)
	defer cancel()
	cmd := exec.CommandContext(bounded, t.qemu, t.line()...)
	cmd.Dir, cmd.Env = "/", t.env
	cmd.ExtraFiles = append(cmd.ExtraFiles, file)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	cmd.WaitDelay = time.Second // a child of QEMU may keep the pipes open
	output := &watcher{end: cancel}
	cmd.Stdout, cmd.Stderr = output.guest(), output.qemu()

	// The parent-death signal fires when the thread that started QEMU exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := cmd.Start(); err != nil {
		return outcome{}, fmt.Errorf("start QEMU to try %s: %w", t.accel, err)
	}
	err = cmd.Wait()
	if ctx.Err() != nil {
		return outcome{}, ctx.Err()
	}
	o := output.outcome()
	o.cpuTime = cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	o.late = errors.Is(bounded.Err(), context.DeadlineExceeded)
	if bounded.Err() == nil || (err == nil && !o.ended) {
		o.status = cmd.ProcessState.String()
	}
	return o, nil
}

// probeWatcher parses the output of the guest and QEMU, and stops the probe as soon as the outcome
// is known.
type watcher struct {
	end func()

	mu          sync.Mutex
	o           outcome
	errors      []byte
	first, last time.Time // times of the first and last instruction chunk
}

const keepErrors = 2048

// kvmInternalError is what QEMU prints before it stops a guest permanently.
var kvmGaveUp = []byte("KVM internal error")

type writer func([]byte) (int, error)

func (w writer) Write(b []byte) (int, error) { return w(b) }

func (w *watcher) guest() io.Writer {
	return writer(func(b []byte) (int, error) {
		w.mu.Lock()
		defer w.mu.Unlock()
		for _, c := range b {
			if w.o.wrong || w.o.ended {
				break
			}
			if w.o.take(c) {
				w.end()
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

func (w *watcher) qemu() io.Writer {
	return writer(func(b []byte) (int, error) {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.errors = append(w.errors, b[:min(len(b), keepErrors-len(w.errors))]...)
		if bytes.Contains(w.errors, kvmGaveUp) {
			w.o.gaveUp = true
			w.end()
		}
		return len(b), nil
	})
}

// outcome returns the result. It must be called after both writers have finished.
func (w *watcher) outcome() outcome {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.o.chunked = w.last.Sub(w.first)
	w.o.message = firstWords(string(w.errors))
	return w.o
}

// firstLines joins the first two lines of s into one.
func firstWords(s string) string {
	lines := strings.Split(strings.TrimSpace(s), "\n")
	return strings.Join(lines[:min(len(lines), 2)], "; ")
}
