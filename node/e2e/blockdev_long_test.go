//go:build long

package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/vm/guard"
)

const loopDeviceSize = 32 << 20

// attachLoopDevice returns a blank block device that lasts until the test ends, and its backing file.
func attachLoopDevice(t *testing.T) (device, backing string) {
	t.Helper()
	backing = filepath.Join(t.TempDir(), "backing")
	if err := os.WriteFile(backing, make([]byte, loopDeviceSize), 0o600); err != nil {
		t.Fatal(err)
	}
	out, err := exec.CommandContext(t.Context(), "losetup", "--find", "--show", backing).CombinedOutput()
	if err != nil {
		t.Fatalf("losetup: %v: %s", err, out)
	}
	device = strings.TrimSpace(string(out))
	t.Cleanup(func() { _ = exec.Command("losetup", "--detach", device).Run() })
	return device, backing
}

// expectDeviceIntact checks that device is still root's block device, and that no file was named after
// it or after the guest in /dev.
func (b *testbed) expectDeviceIntact(device string) {
	b.t.Helper()
	var stat unix.Stat_t
	if b.must(unix.Lstat(device, &stat)); stat.Mode&unix.S_IFMT != unix.S_IFBLK || stat.Uid != 0 {
		b.t.Errorf("%s has mode %o and owner %d", device, stat.Mode, stat.Uid)
	}
	for _, pattern := range []string{filepath.Base(device) + "[^0-9]", lab.GuestName, "disk1"} {
		if found, _ := filepath.Glob("/dev/*" + pattern + "*"); len(found) > 0 {
			b.t.Errorf("created in /dev: %v", found)
		}
	}
}

// expectRunsFromDevice checks that the owner's QEMU is sandboxed, and has device as its second disk.
func (b *testbed) expectRunsFromDevice(device string) {
	b.t.Helper()
	if d := b.waitSynced(b.A).Disks[1]; d.Path != device || d.Displaced {
		b.t.Errorf("want the disk on %s, got %+v", device, d)
	}
	if guard.JailUIDOfProcess(b.A.ActiveQEMUPID(b.t.Context(), b.vm.UUID)) == 0 {
		b.t.Error("QEMU runs outside the sandbox")
	}
	b.expectDeviceIntact(device)
}

// TestBlockDevice takes a protected guest with a path= block device through its life cycle.
func TestBlockDevice(t *testing.T) {
	device, backing := attachLoopDevice(t)
	b := disposableTestbed(t, &labKind{prepare: prepareNothing, flags: []string{"--protection", "resume", "--disk", "path=" + device}})
	migrate := func() {
		b.cli(b.A, "migrate "+lab.GuestName)
		b.swap()
		b.expectResync("a migration", api.ResyncPartial)
		b.expectDeviceIntact(device)
	}
	b.expectRunsFromDevice(device)
	b.expectRefusal(b.A, "vm create other --memory 32M --disk path="+device, "in use")

	snapshot, counter := b.takeSnapshot(b.A, "before")
	b.waitForSteps(10)
	b.restoreAndCheck(b.A, snapshot, counter)
	b.expectRunsFromDevice(device)

	migrate()
	migrate()
	b.expectRunsFromDevice(device)

	b.expectFailover()
	b.swap()
	claim, err := os.OpenFile(device, os.O_EXCL, 0) // as a mount does
	b.must(err)
	defer claim.Close()
	b.must(b.B.PowerOn(t.Context()))
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		if !lab.FileContains(b.A.AgentLogPath(), "the host uses "+device) {
			return fmt.Errorf("the peer has not refused to replicate to %s", device)
		}
		return nil
	}))
	b.must(claim.Close())
	b.expectResync("a power cut", api.ResyncFull) // the device may have been edited from another system
	migrate()
	b.expectRunsFromDevice(device)

	restartAfter := func(whileStopped func()) {
		b.cli(b.A, "vm stop "+lab.GuestName)
		whileStopped()
		b.cli(b.A, "vm start "+lab.GuestName)
		_, err := b.WaitForGuestResponse(t.Context(), time.Minute)
		b.must(err)
	}
	restartAfter(func() {})
	b.expectResync("a restart", api.ResyncPartial)
	editBefore := func(path string, end int64) {
		file, err := os.OpenFile(path, os.O_WRONLY, 0)
		b.must(err)
		defer file.Close()
		_, err = file.WriteAt(fmt.Appendf(nil, "%-512s", "edited"), end-512)
		b.must(err)
	}
	restartAfter(func() { editBefore(device, loopDeviceSize) })
	b.verifyReplica(b.A)

	// Unlike the new part of a file, that of a device can hold old data.
	resize := "vm disk resize " + lab.GuestName + " disk1 40M"
	b.expectRefusal(b.A, resize, "First enlarge the device")
	editBefore(backing, 40<<20)
	b.must(exec.CommandContext(t.Context(), "losetup", "--set-capacity", device).Run())
	b.cli(b.A, resize)
	b.waitForDiskSizes(64<<20, 40<<20)
	b.verifyReplica(b.A)

	b.cli(b.A, "vm rm "+lab.GuestName+" --force")
	b.expectDeviceIntact(device)
	if data, err := os.ReadFile(device); err != nil || !strings.HasPrefix(string(data[loopDeviceSize-512:]), "edited") {
		t.Errorf("the device has lost its content: %v", err)
	}

	b.cli(b.A, "vm create other --memory 32M --disk path="+device)
	point := t.TempDir()
	b.must(exec.CommandContext(t.Context(), "mke2fs", "-qF", "-t", "ext4", device).Run())
	b.must(unix.Mount(device, point, "ext4", 0, ""))
	defer func() { b.must(unix.Unmount(point, unix.MNT_DETACH)) }()
	b.expectRefusal(b.A, "vm start other", "the host uses "+device)
	b.cli(b.A, "vm rm other --force")
	b.expectRefusal(b.A, "vm create other --memory 32M --disk path="+device, "the host uses "+device)
}
