package lab

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// SerialShellGuest is a test guest that runs no workload, only a shell on its serial console.
type SerialShellGuest struct {
	Host       *Host // where the guest runs
	Name, UUID string
}

// StartSerialShellGuest creates and starts a guest that runs only a shell, and waits for its
// prompt. createFlags are passed to `vmctl vm create` and must add any NICs. The first NIC gets the
// given IP address.
func StartSerialShellGuest(ctx context.Context, h *Host, name, address string, files GuestBootFiles, createFlags ...string) (*SerialShellGuest, error) {
	cmdline := strings.Replace(GuestKernelCmdline(), "guest.ip="+GuestAddr, "guest.shell=1 guest.ip="+address, 1)
	args := []string{"vm", "create", name, "--memory", "128M", "--kernel", files.Kernel, "--initrd", files.Initrd, "--append", cmdline, "--start"}
	if _, err := h.RunVmctl(ctx, append(args, createFlags...)...); err != nil {
		return nil, err
	}
	v, err := h.API().VM(ctx, name)
	if err != nil {
		return nil, err
	}
	s := &SerialShellGuest{h, name, v.UUID}
	_, err = s.waitForOutputBetween(ctx, "", "ready> ")
	return s, err
}

func (s *SerialShellGuest) waitForOutputBetween(ctx context.Context, first, last string) (output string, err error) {
	err = Eventually(ctx, 2*time.Minute, func() error {
		log := ReadFileFrom(filepath.Join(s.Host.StateDir(), "guests", s.UUID, "serial.log"), 0)
		_, rest, _ := strings.Cut(string(log), first)
		var complete bool
		if output, _, complete = strings.Cut(rest, last); !complete {
			return fmt.Errorf("%s does not answer:\n%s", s.Name, LastLines(log, 15))
		}
		return nil
	})
	return strings.Join(strings.Fields(output), " "), err
}

// Run runs a command in the guest and returns its output, with each run of white space collapsed to
// one space.
func (s *SerialShellGuest) Run(ctx context.Context, command string) (output string, err error) {
	var console io.ReadWriteCloser
	if err := Eventually(ctx, 10*time.Second, func() (err error) { console, err = s.Host.API().Console(ctx, s.Name); return err }); err != nil {
		return "", err
	}
	drained := make(chan struct{})
	go func() { defer close(drained); _, _ = io.Copy(io.Discard, console) }()
	defer func() { console.Close(); <-drained }()
	mark := rand.Text()[:6]
	if _, err := fmt.Fprintf(console, "echo %s''[; %s; echo %[1]s'']\r", mark, command); err != nil {
		return "", err
	}
	return s.waitForOutputBetween(ctx, mark+"[", mark+"]")
}

// WaitForOutput repeats a command, for up to a minute, until its output equals want.
func (s *SerialShellGuest) WaitForOutput(ctx context.Context, command, want string) error {
	return Eventually(ctx, time.Minute, func() error {
		output, err := s.Run(ctx, command)
		if err == nil && output != want {
			err = fmt.Errorf("%s in %s: %q, not %q", command, s.Name, output, want)
		}
		return err
	})
}

// MeasureCPUUsage returns the average number of CPUs that a process uses over the next span.
func MeasureCPUUsage(pid int, span time.Duration) (cpus float64) {
	cpuTime := func() int64 {
		var t unix.Timespec
		_ = unix.ClockGettime(int32(^pid<<3|2), &t) // the process's CPU clock; 0 if it has exited
		return t.Nano()
	}
	began, before := time.Now(), cpuTime()
	time.Sleep(span)
	return float64(cpuTime()-before) / float64(time.Since(began))
}
