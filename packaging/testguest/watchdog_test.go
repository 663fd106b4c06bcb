//go:build long

package testguest

import (
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// TestWatchdog runs vmctl's guard and watchdog daemon on Debian's kernel with softdog. It proves
// that an isolated host is not reset, and that a host whose guard is stuck is reset within the time
// that a failover allows.
//
// QEMU runs with -icount, so the guest's clock counts instructions and skips idle time. The test
// checks a margin of milliseconds, and on a busy host an emulated CPU can stall for longer than
// that in real time.
func TestWatchdog(t *testing.T) {
	image, err := Build(t.Context(), cacheDir(t))
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	initrd, console := filepath.Join(dir, "initrd"), filepath.Join(dir, "console")
	if err := writeTrialInitrd(t, image.Initrd, initrd, dir); err != nil {
		t.Fatal(err)
	}
	qemu := exec.CommandContext(t.Context(), "qemu-system-x86_64", "-nodefaults", "-no-user-config", "-vga", "none", "-display", "none",
		"-accel", "tcg,thread=single", "-icount", "shift=2,sleep=off", "-cpu", "max", "-machine", "q35", "-m", "256M", "-action", "reboot=shutdown",
		"-kernel", image.Kernel, "-initrd", initrd, "-append", KernelArgs+" guest.watchdog=1", "-serial", "file:"+console)
	exited := make(chan error, 1)
	if err := qemu.Start(); err != nil {
		t.Fatal(err)
	}
	go func() { exited <- qemu.Wait() }()
	select {
	case err = <-exited:
	case <-time.After(2 * waitTimeout):
		err = errors.Join(errors.New("it is not reset"), qemu.Process.Kill(), <-exited)
	}
	consoleLog, _ := os.ReadFile(console)
	if err != nil {
		t.Errorf("the guest: %v", err)
	}
	lines, last := trialLines(consoleLog)
	for _, want := range []string{"armed", "fed for 4s", "frozen for 4s", "disarmed for 4s, active: false", "guard stopped"} {
		if !strings.Contains(lines, "trial: "+want+"\n") {
			t.Errorf("the console log does not contain %q", want)
		}
	}
	t.Logf("the guest was last alive %d ms after the deadline", last)
	if last < -500 || last > 300 {
		t.Error("the guest was not reset at the deadline")
	}
	if t.Failed() {
		t.Logf("console:\n%s", consoleLog)
	}
}

// trialLines returns the console lines that the program watchdogtrial printed in the guest, and the
// time of that program's last sign of life in milliseconds after the lease deadline.
func trialLines(consoleLog []byte) (lines string, last int) {
	last = 1 << 20
	for line := range strings.Lines(strings.ReplaceAll(string(consoleLog), "\r", "")) {
		if strings.HasPrefix(line, "trial: ") {
			lines += line
			_, _ = fmt.Sscanf(line, "trial: alive %d ms", &last)
		}
	}
	return lines, last
}

// writeTrialInitrd writes a copy of the base initramfs in which watchdogtrial replaces the
// workload. The kernel extracts concatenated archives in order, so the later file wins.
func writeTrialInitrd(t *testing.T, base, initrd, dir string) error {
	program := filepath.Join(dir, "trial")
	err := buildProgram(t.Context(), "watchdogtrial", program)
	if err != nil {
		return err
	}
	first, err := os.ReadFile(base)
	if err != nil {
		return err
	}
	out := bytes.NewBuffer(first)
	compressor := gzip.NewWriter(out)
	archive := &cpio{out: compressor}
	archive.addFile("bin/workload", program)
	archive.add("TRAILER!!!", 0, nil)
	if err := errors.Join(archive.err, compressor.Close()); err != nil {
		return err
	}
	return os.WriteFile(initrd, out.Bytes(), 0o600)
}
