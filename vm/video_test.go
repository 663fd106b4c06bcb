package vm_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"log/slog"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
	"vmctl/vm/wait/waittest"
)

// qemuTimeout limits any wait for QEMU. It is generous because the test host may be busy.
const qemuTimeout = time.Minute

// guest is a real QEMU with a display, running only its firmware.
type guest struct {
	spec    specs.Spec
	layout  vm.Layout
	pid     int
	monitor *qmp.Client
}

func launch(t *testing.T, o vm.StartOptions) *guest {
	t.Helper()
	needtest.QEMU(t)
	needtest.SharedMemory(t)
	host, err := vm.ProbeHost(specs.AccelTCG)
	if err != nil {
		t.Fatal(err)
	}
	dir, err := os.MkdirTemp("/dev/shm", "video") // short enough for sockets
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	g := &guest{spec: specs.Spec{Name: "video", Memory: 64 * specs.MiB, Accel: specs.AccelTCG, Display: specs.DisplayVNC}.WithDefaults(host)}
	g.layout = vm.Layout{State: dir, Runtime: dir, RAMFile: filepath.Join(dir, "ram")}
	if err := errors.Join(os.WriteFile(g.layout.RAMPath(), nil, 0o600), os.Truncate(g.layout.RAMPath(), int64(g.spec.MemoryFileSize()))); err != nil {
		t.Fatal(err)
	}
	line := vm.Cmdline(g.spec, g.layout, host, o)
	qemu := exec.Command(line[0], line[1:]...)
	stderr := &bytes.Buffer{}
	qemu.Stderr = stderr
	if err := qemu.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_, _ = qemu.Process.Kill(), qemu.Wait()
		if t.Failed() {
			t.Logf("QEMU's output: %s", stderr)
		}
	})
	g.pid = qemu.Process.Pid
	await(t, func() (err error) {
		g.monitor, err = qmp.Dial(t.Context(), g.layout.AgentQMPSocket(), slog.New(slog.DiscardHandler))
		return err
	})
	t.Cleanup(func() { _ = g.monitor.Close() })
	return g
}

// await retries try until it succeeds, and fails the test after qemuTimeout.
var await = waittest.Poller{Interval: 20 * time.Millisecond, Timeout: qemuTimeout}.UntilNil

func (g *guest) open(ctx context.Context) (*vm.VRAMMirror, error) {
	return vm.OpenVRAMMirror(ctx, g.monitor, g.pid, "vga0", g.layout.RAMPath(), int64(g.spec.Memory), int64(g.spec.VideoMemory()))
}

// copied refreshes the mirror and returns the video memory as stored in the memory file.
func (g *guest) copied(t *testing.T, m *vm.VRAMMirror) []byte {
	t.Helper()
	if err := m.Refresh(func(int64) {}); err != nil {
		t.Fatal(err)
	}
	content, err := vm.ReadVRAMCopy(g.layout.RAMPath(), int64(g.spec.Memory), int64(g.spec.VideoMemory()))
	if err != nil {
		t.Fatal(err)
	}
	return content
}

func blank(content []byte) bool { return bytes.Count(content, []byte{0}) == len(content) }

// pixels returns a hash of a screenshot.
func (g *guest) pixels(t *testing.T) [32]byte {
	t.Helper()
	path := filepath.Join(g.layout.State, "screen.ppm")
	if err := g.monitor.Execute(t.Context(), "screendump", map[string]any{"filename": path}, nil); err != nil {
		t.Fatal(err)
	}
	data, err := os.ReadFile(path)
	if err != nil || len(data) < 720*400*3 {
		t.Fatalf("a screen of %d bytes, %v", len(data), err)
	}
	return sha256.Sum256(data)
}

// draw writes random pages directly into the video memory. They form runs with gaps, and include
// the last page.
func (g *guest) draw(t *testing.T, m *vm.VRAMMirror) {
	t.Helper()
	memory, address, size := m.Source()
	process, err := os.OpenFile(memory, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer process.Close()
	random := rand.NewChaCha8([32]byte{7})
	last := size/vm.Page - 1
	data := make([]byte, vm.Page)
	for _, at := range []int{0, 1, 3, 8, 9, 255, 256, 300, 1024, last} {
		_, _ = random.Read(data)
		if _, err := process.WriteAt(data, address+int64(at*vm.Page)); err != nil {
			t.Fatal(err)
		}
	}
}

// TestScreenSurvives checks that the video memory and the displayed pixels are identical after a
// guest is saved and loaded into another QEMU.
func TestScreenSurvives(t *testing.T) {
	ctx := t.Context()
	from := launch(t, vm.StartOptions{Paused: true})
	m, err := from.open(ctx)
	if err != nil {
		t.Fatalf("before the firmware has mapped the video memory: %v", err)
	}
	defer m.Close()
	if err := qmp.Cont(ctx, from.monitor); err != nil {
		t.Fatal(err)
	}
	// Wait for the firmware's text to appear on the screen.
	await(t, func() error {
		if blank(from.copied(t, m)) {
			return errors.New("nothing is on the screen")
		}
		return nil
	})
	if err := qmp.Stop(ctx, from.monitor); err != nil {
		t.Fatal(err)
	}
	from.draw(t, m)
	want, pixels := from.copied(t, m), from.pixels(t)
	state, err := qmp.NewDeviceStateFile(ctx, from.monitor)
	if err != nil {
		t.Fatal(err)
	}
	blob, err := state.Save(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	withVRAM, err := vm.InsertRAMBlock(blob, "0000:00:05.0/vga.vram", want)
	if err != nil {
		t.Fatal(err)
	}

	to := launch(t, vm.StartOptions{Incoming: true})
	ram, err := os.ReadFile(from.layout.RAMPath())
	if err != nil {
		t.Fatal(err)
	}
	if err := rewrite(to.layout.RAMPath(), ram[:from.spec.Memory]); err != nil {
		t.Fatal(err)
	}
	if err := qmp.LoadDeviceState(ctx, to.monitor, bytes.NewReader(withVRAM)); err != nil {
		t.Fatal(err)
	}
	targetMirror, err := to.open(ctx)
	if err != nil {
		t.Fatal(err)
	}
	defer targetMirror.Close()
	if got := to.copied(t, targetMirror); !bytes.Equal(got, want) {
		t.Error("the target's video RAM differs")
	}
	if got := to.pixels(t); got != pixels {
		t.Error("the target's screen differs")
	}
	to.reboot(t, targetMirror)
}

// reboot resets the guest and checks that the firmware's text reappears, although the device state
// does not contain the VGA's ROM.
func (g *guest) reboot(t *testing.T, m *vm.VRAMMirror) {
	t.Helper()
	memory, address, size := m.Source()
	process, err := os.OpenFile(memory, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	_, err = process.WriteAt(make([]byte, size), address)
	if err := errors.Join(err, process.Close(), g.monitor.Execute(t.Context(), "system_reset", nil, nil), qmp.Cont(t.Context(), g.monitor)); err != nil {
		t.Fatal(err)
	}
	await(t, func() error {
		if blank(g.copied(t, m)) {
			return errors.New("nothing is on the screen after a reset")
		}
		return nil
	})
}

// rewrite overwrites a file in place, because QEMU has it open.
func rewrite(path string, data []byte) error {
	file, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = file.Write(data)
	return errors.Join(err, file.Close())
}

// TestRefreshKeepsUp checks that Refresh picks up changes, and that a new mirror corrects the copy
// left by an earlier one.
func TestRefreshKeepsUp(t *testing.T) {
	g := launch(t, vm.StartOptions{})
	var m *vm.VRAMMirror
	await(t, func() (err error) { m, err = g.open(t.Context()); return err })
	if err := qmp.Stop(t.Context(), g.monitor); err != nil {
		t.Fatal(err)
	}
	g.copied(t, m)
	g.draw(t, m)
	first := g.copied(t, m)
	// Stale data from an earlier agent must be overwritten.
	stale := bytes.Repeat([]byte{1}, vm.Page)
	copied, offset := m.Target()
	if _, err := copied.WriteAt(stale, offset+7*vm.Page); err != nil {
		t.Fatal(err)
	}
	if err := m.Close(); err != nil {
		t.Fatal(err)
	}
	again, err := g.open(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer again.Close()
	if got := g.copied(t, again); !bytes.Equal(got, first) {
		t.Error("the copy differs from the video RAM")
	}
}

func TestInsertRefuses(t *testing.T) {
	good := append([]byte("QEVM\x00\x00\x00\x03"), 0)
	content := make([]byte, vm.Page)
	if _, err := vm.InsertRAMBlock(good, "block", content); err != nil {
		t.Fatal(err)
	}
	for name, test := range map[string]struct {
		state, content []byte
		block          string
	}{
		"no state":        {[]byte("QEVM"), content, "block"},
		"another version": {[]byte("QEVM\x00\x00\x00\x04"), content, "block"},
		"half a page":     {good, content[:vm.Page/2], "block"},
		"nothing":         {good, nil, "block"},
		"no name":         {good, content, ""},
	} {
		if _, err := vm.InsertRAMBlock(test.state, test.block, test.content); err == nil {
			t.Errorf("%s was accepted", name)
		}
	}
}
