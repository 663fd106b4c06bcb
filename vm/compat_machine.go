package vm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// CompatCheckTimeout limits SaveCrossHostCompatState and LoadCrossHostCompatState, which together
// check that one host can load the other's device state. Each call gets the full timeout.
const CompatCheckTimeout = 20 * time.Second

// compatDiskSize is the size of the dummy disks in bytes. The device state does not depend on it.
const compatDiskSize = 1 << 20

// compatMachine is a temporary QEMU that never executes guest code.
type compatMachine struct {
	layout     Layout
	monitor    *qmp.Client
	stderrPath string // the file that receives QEMU's standard error
}

// withCompatMachine starts a temporary QEMU with the hardware in shape, calls use, and then removes
// the QEMU and its files.
func withCompatMachine(ctx context.Context, p QEMUCompatCheckEnv, shape specs.Spec, o StartOptions, use func(context.Context, *compatMachine) error) (err error) {
	ctx, cancel := context.WithTimeout(ctx, CompatCheckTimeout)
	defer cancel()
	m, remove, err := prepareCompatMachine(p, &shape)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, remove()) }()
	// Keep this thread alive while QEMU runs, because Pdeathsig kills QEMU when the thread that
	// started it exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	p.Host.VGAROM = "" // the VGA ROM is not needed, because this QEMU never boots
	line := Cmdline(shape, m.layout, p.Host, o)
	qemu := exec.CommandContext(ctx, line[0], line[1:]...)
	qemu.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	stderr, err := os.Create(m.stderrPath)
	if err != nil {
		return err
	}
	defer stderr.Close()
	qemu.Stderr = stderr
	if err := qemu.Start(); err != nil {
		return err
	}
	exited := make(chan struct{})
	go func() { defer close(exited); _ = qemu.Wait() }()
	defer func() { _ = qemu.Process.Kill(); <-exited }()
	if m.monitor, err = dialCompatMachine(ctx, m.layout.AgentQMPSocket(), exited); err != nil {
		output := m.stderrSuffix()
		if isKVMInitFailure(output) { // do not return ErrQEMUIncompatible: a KVM failure may be transient and says nothing about the guest's hardware
			return fmt.Errorf("QEMU does not start%s", output)
		}
		return fmt.Errorf("%w%s", err, output)
	}
	defer m.monitor.Close()
	return use(ctx, m)
}

// RemoveStaleCompatCheckFiles removes the files of temporary test QEMUs that were left behind
// because the agent was killed during a compatibility check.
func RemoveStaleCompatCheckFiles(env QEMUCompatCheckEnv) error {
	dirs, err := filepath.Glob(filepath.Join(env.RuntimeDir, "t-*"))
	files, globErr := filepath.Glob(filepath.Join(env.RAMDir, "trial-*"))
	err = errors.Join(err, globErr)
	for _, path := range append(dirs, files...) {
		err = errors.Join(err, os.RemoveAll(path))
	}
	return err
}

// prepareCompatMachine creates the RAM file and dummy disks of a temporary QEMU, and gives its
// spec, shape, a new UUID.
func prepareCompatMachine(p QEMUCompatCheckEnv, shape *specs.Spec) (m *compatMachine, remove func() error, err error) {
	dir, err := os.MkdirTemp(p.RuntimeDir, "t-")
	if err != nil {
		return nil, nil, err
	}
	shape.UUID = newUUID()
	ram := filepath.Join(p.RAMDir, "trial-"+shape.UUID)
	remove = func() error {
		err := os.Remove(ram)
		if errors.Is(err, os.ErrNotExist) {
			err = nil
		}
		return errors.Join(os.RemoveAll(dir), err)
	}
	m = &compatMachine{layout: Layout{State: dir, Runtime: dir, RAMFile: ram}, stderrPath: filepath.Join(dir, "said")}
	err = errors.Join(os.MkdirAll(p.RAMDir, 0o700), os.MkdirAll(m.layout.DisksDir(), 0o700), createSparseFile(ram, int64(shape.RAMSize())))
	for _, d := range shape.Disks {
		err = errors.Join(err, createSparseFile(m.layout.DiskFile(d, false).Path, compatDiskSize))
	}
	if shape.CloudInit != nil {
		err = errors.Join(err, createSparseFile(m.layout.CloudInitSeedPath(), compatDiskSize))
	}
	if err != nil {
		return nil, nil, errors.Join(err, remove())
	}
	return m, remove, nil
}

// createSparseFile creates a file of the given size without allocating space.
func createSparseFile(path string, size int64) error {
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		return err
	}
	return os.Truncate(path, size)
}

func dialCompatMachine(ctx context.Context, socket string, exited <-chan struct{}) (*qmp.Client, error) {
	retry := time.NewTicker(10 * time.Millisecond)
	defer retry.Stop()
	for {
		client, err := qmp.Dial(ctx, socket, slog.New(slog.DiscardHandler))
		if err == nil {
			return client, nil
		}
		select {
		case <-exited:
			return nil, fmt.Errorf("%w: QEMU does not start", ErrQEMUIncompatible)
		case <-ctx.Done():
			return nil, fmt.Errorf("its monitor does not answer: %w", err)
		case <-retry.C:
		}
	}
}

// stderrSuffix returns the start of QEMU's standard error as a suffix for an error message, or ""
// if there is no output.
func (m *compatMachine) stderrSuffix() string {
	file, err := os.Open(m.stderrPath)
	if err != nil {
		return ""
	}
	defer file.Close()
	data, _ := io.ReadAll(io.LimitReader(file, 2000))
	text := strings.TrimSpace(string(data))
	if text == "" {
		return ""
	}
	return ": " + strings.ReplaceAll(text, "\n", "; ")
}
