//go:build long

package e2e

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/vm/disk"
)

// TestInstaller checks that a guest boots from CD while its disk is empty or when the CD is first
// in the boot order, and from disk otherwise.
func TestInstaller(t *testing.T) {
	s := cliLab{bareLab: newSingleHostLab(t)}
	const installer = "the installer starts"
	s.must(lab.WriteBootDisk(filepath.Join(s.dir, "installer"), installer, 2<<20))
	s.sh(`xorriso -as mkisofs -b installer -no-emul-boot -boot-load-size 4 -o 'my, cd.iso' installer`)
	cd := filepath.Join(s.dir, "my, cd.iso")
	expectBoot := func(guest, want string) {
		t.Helper()
		v, err := s.host.API().VM(t.Context(), guest)
		s.must(err)
		s.uuid = v.UUID
		s.expectSerial(want, func() { s.vmctl("vm", "start", guest) })
		s.vmctl("vm", "kill", guest)
	}
	s.vmctl("vm", "create", "new", "--os", "windows", "--firmware", "bios", "--memory", "32M", "--disk", "16M", "--nic", "user",
		"--cdrom", cd, "--cdrom", "empty")
	expectBoot("new", installer)
	s.vmctl("vm", "create", "old", "--memory", "32M", "--image", filepath.Join(s.dir, "disk.raw")+",bus=sata", "--cdrom", cd)
	expectBoot("old", bootMessage)
	s.vmctl("vm", "set", "old", "--boot", "cdrom", "--bus", "virtio")
	expectBoot("old", installer)
	s.vmctl("vm", "cdrom", "old", "eject")
	expectBoot("old", bootMessage)
	_, refusal := s.host.RunVmctl(t.Context(), "vm", "cdrom", "old", filepath.Join(s.dir, "disk.raw"))
	if refusal == nil || !strings.Contains(refusal.Error(), "not a CD or DVD image") {
		t.Errorf("a disk as a CD: %v", refusal)
	}
}

// TestScreenFromThePeer checks that a VNC handshake succeeds through the node that does not run the
// guest.
func TestScreenFromThePeer(t *testing.T) {
	s := cliLab{bareLab: newClusterLab(t)}
	s.vmctl("vm", "create", "kiosk", "--memory", "32M", "--display", "vnc", "--start")
	s.must(lab.Eventually(t.Context(), time.Minute, func() error {
		v, err := s.lab.B.API().VM(t.Context(), "kiosk")
		if err != nil {
			return err
		}
		return lab.GuestInState("running")(v)
	}))
	viewer := exec.CommandContext(t.Context(), binary, "--socket", s.lab.B.APISocket(), "vm", "console", "kiosk", "--vnc")
	in, err := viewer.StdinPipe()
	s.must(err)
	out, err := viewer.StdoutPipe()
	s.must(err)
	s.must(viewer.Start())
	const version, noPassword = "RFB 003.008\n", "\x01\x01"
	_, err = io.WriteString(in, version)
	s.must(err)
	output := make([]byte, len(version+noPassword))
	if _, err := io.ReadFull(out, output); err != nil || string(output) != version+noPassword {
		t.Errorf("the screen shows %q: %v", output, err)
	}
	s.must(in.Close())
	s.must(viewer.Wait())
}

// expectSerial calls do, and waits until want appears in the serial output that the guest has
// written since the call.
func (s cliLab) expectSerial(want string, do func()) {
	s.t.Helper()
	log := filepath.Join(s.host.StateDir(), "guests", s.uuid, "serial.log")
	before, _ := os.ReadFile(log) // no log exists before the first start
	do()
	s.must(lab.Eventually(s.t.Context(), 3*time.Minute, func() error {
		if output := lab.ReadFileFrom(log, int64(len(before))); !bytes.Contains(output, []byte(want)) {
			return fmt.Errorf("on %s the guest does not say %q, but %q\n%s", s.host.Name, want, output, lab.TailFile(s.host.AgentLogPath(), 20))
		}
		return nil
	}))
}

func (s cliLab) expectReply(command, want string) {
	s.t.Helper()
	console, err := s.host.API().Console(s.t.Context(), lab.GuestName)
	s.must(err)
	defer console.Close()
	go func() { _, _ = io.Copy(io.Discard, console) }() // drains until the console is closed
	s.expectSerial(want, func() { _, err := io.WriteString(console, command+"\r"); s.must(err) })
}

func (s cliLab) waitState(condition func(api.VM) error) {
	s.t.Helper()
	_, err := s.host.WaitForGuestState(s.t.Context(), time.Minute, condition)
	s.must(err)
}

const (
	uefiPrompt    = "Shell> "
	setvarCommand = "setvar Till -guid 11111111-2222-3333-4444-555555555555"
)

// TestUEFI checks that UEFI variables stay consistent with guest memory across failover, snapshot
// restore and migration, and that the next boot sees them. The inserted CD and the TPM state must
// follow the guest.
func TestUEFI(t *testing.T) {
	s := cliLab{bareLab: newClusterLab(t)}
	a, b := s.lab.A, s.lab.B
	s.sh(`for cd in FIRST SECOND; do mkfs.vfat -C -n $cd $cd 1440; xorriso -as mkisofs -e $cd -no-emul-boot -o $cd.iso $cd; done`)
	s.vmctl("vm", "create", lab.GuestName, "--memory", "128M", "--firmware", "uefi", "--tpm", "--tablet", "--display", "none",
		"--cdrom", filepath.Join(s.dir, "FIRST.iso"))
	v, err := a.GetTestGuest(t.Context())
	s.must(err)
	s.uuid = v.UUID
	s.expectSerial(uefiPrompt, func() { s.vmctl("vm", "start", lab.GuestName) })
	s.vmctl("vm", "set", lab.GuestName, "--protection", "resume")
	s.expectReply("vol fs0:", "FIRST")
	s.waitState(lab.StandbyQEMUReady)
	s.vmctl("vm", "cdrom", lab.GuestName, filepath.Join(s.dir, "SECOND.iso"))
	s.sh("rm *.iso")
	s.waitState(lab.ReplicaSyncedSince(time.Now().Add(2 * time.Second)))
	s.waitState(lab.StandbyQEMUReady) // the standby QEMU has now loaded the current UEFI flash
	s.expectReply(setvarCommand+" -nv -bs =AA01", uefiPrompt)
	s.vmctl("snapshot", "create", lab.GuestName, "one")
	s.expectReply(setvarCommand+" -nv -bs =BB02", uefiPrompt)
	s.waitState(lab.ReplicaSyncedSince(time.Now()))
	seeds := s.tpmState()

	s.must(a.PowerCut(t.Context()))
	s.host = b
	s.waitState(func(v api.VM) error {
		if v.Owner != b.Name {
			return fmt.Errorf("%s has it", v.Owner)
		}
		return lab.GuestInState("running")(v)
	})
	if events := s.vmctl("events"); !strings.Contains(events, "guest-resumed") {
		t.Fatalf("the guest was not resumed:\n%s", events)
	}
	// A cold boot reads the UEFI variables from the flash image rather than from the firmware's
	// copy in RAM.
	s.vmctl("vm", "kill", lab.GuestName)
	s.must(os.RemoveAll(filepath.Join(b.StateDir(), "guests", s.uuid, "tpm")))
	s.expectSerial(uefiPrompt, func() { s.vmctl("vm", "start", lab.GuestName) })
	s.expectReply(setvarCommand, "BB 02")
	s.expectReply("vol fs0:", "SECOND")
	if now := s.tpmState(); countDifferingBytes(seeds, now) > 64 {
		t.Errorf("the TPM seeds changed from\n%x\nto\n%x", seeds, now)
	}

	s.must(a.PowerOn(t.Context()))
	s.waitState(lab.ReplicaSyncedSince(time.Now()))
	s.vmctl("snapshot", "restore", lab.GuestName, "one", "--discard-current")
	s.vmctl("vm", "cdrom", lab.GuestName, "eject")
	s.vmctl("migrate", lab.GuestName, "--mode", "postcopy")
	s.host = a
	s.expectReply("reset", uefiPrompt)
	s.expectReply(setvarCommand, "AA 01")
	for _, h := range []*lab.Host{a, b} {
		if left, _ := filepath.Glob(filepath.Join(h.StateDir(), "guests", s.uuid, "boot", "*")); len(left) > 0 {
			t.Errorf("leftover copies of ejected CDs: %v", left)
		}
	}
}

// tpmState returns the persistent state of the guest's TPM: hundreds of random bytes and a few
// counters.
func (s cliLab) tpmState() []byte {
	s.t.Helper()
	state, err := os.ReadFile(filepath.Join(s.host.StateDir(), "guests", s.uuid, "tpm", "tpm2-00.permall"))
	s.must(err)
	return state
}

func countDifferingBytes(a, b []byte) (n int) {
	for i := range min(len(a), len(b)) {
		if a[i] != b[i] {
			n++
		}
	}
	return n
}

// TestLastChangeOfTheTPM checks that the TPM's last change before a stop is on the disk that backups and other
// hosts use. The firmware changes the TPM's state just before it powers off.
func TestLastChangeOfTheTPM(t *testing.T) {
	s := cliLab{bareLab: newClusterLab(t)}
	a, b := s.lab.A, s.lab.B
	s.vmctl("vm", "create", lab.GuestName, "--memory", "128M", "--firmware", "uefi", "--tpm", "--display", "none", "--protection", "restart")
	v, err := a.GetTestGuest(t.Context())
	s.must(err)
	s.uuid = v.UUID
	bootAndShutDown := func() (state []byte) {
		s.expectSerial(uefiPrompt, func() { s.vmctl("vm", "start", lab.GuestName) })
		s.waitState(lab.ReplicaSynced)
		before := s.tpmState()
		s.expectReply("reset -s", "-")
		s.waitState(func(v api.VM) error {
			if v.Run {
				return fmt.Errorf("the guest is %s, and should still run", v.State)
			}
			return nil
		})
		if state = s.tpmState(); bytes.Equal(before, state) {
			t.Fatal("the shutdown has not changed the TPM's state")
		}
		return state
	}

	first := bootAndShutDown()
	s.expectOnTPMDisk(a, first, "after a stop")
	s.expectOnTPMDisk(b, first, "after a stop with restart")

	s.vmctl("vm", "set", lab.GuestName, "--protection", "resume")
	s.expectOnTPMDisk(a, bootAndShutDown(), "after a stop with resume")

	// The agent dies before it has saved a change.
	s.must(a.KillAgent())
	s.must(os.WriteFile(filepath.Join(a.StateDir(), "guests", s.uuid, "tpm", "tpm2-00.permall"), first, 0o600))
	s.must(a.StartAgent(t.Context()))
	s.must(lab.Eventually(t.Context(), time.Minute, func() error { _, err := a.RunVmctl(t.Context(), "migrate", lab.GuestName); return err }))
	s.expectOnTPMDisk(b, first, "after an offline migration")
}

func (s cliLab) expectOnTPMDisk(h *lab.Host, state []byte, when string) {
	s.t.Helper()
	paths, _ := filepath.Glob(filepath.Join(h.StateDir(), "guests", s.uuid, "disks", "tpm.*"))
	paths = slices.DeleteFunc(paths, func(path string) bool { return filepath.Ext(path) == ".undo" })
	if len(paths) != 1 {
		s.t.Fatalf("%s has the TPM disks %v", h.Name, paths)
	}
	content, err := disk.QEMUImg{}.ReadContents(s.t.Context(), paths[0], filepath.Ext(paths[0])[1:], s.dir)
	if s.must(err); bytes.Count(content, state) != 2 {
		s.t.Errorf("%s, the TPM disk on %s lacks the TPM's last change", when, h.Name)
	}
}

// screen captures the guest's screen on a host over VNC.
func (b *testbed) screen(on *lab.Host) lab.Screenshot {
	b.t.Helper()
	v, err := on.GetTestGuest(b.t.Context())
	b.must(err)
	s, err := lab.CaptureScreen(b.t.Context(), v.VNCSocket)
	b.must(err)
	return s
}

// pauseAndCapture pauses the guest, waits until its last two checkpoints are of the paused state,
// and returns its screen, which must not be blank.
func (b *testbed) pauseAndCapture(on *lab.Host) lab.Screenshot {
	b.t.Helper()
	_, err := on.RunVmctl(b.t.Context(), "vm", "pause", lab.GuestName)
	b.must(err)
	b.waitForPausedCheckpoint(on, time.Now().Add(2*time.Second))
	s := b.screen(on)
	if s.ColourCount() < 2 {
		b.t.Error("the screen is empty")
	}
	return s
}

// expectPausedAndUnpause checks that the guest is paused on a host, that its guest-resumed event
// contains the text in how, and that its screen equals the screenshot in before. It then unpauses
// the guest.
func (b *testbed) expectPausedAndUnpause(on *lab.Host, how string, before lab.Screenshot) {
	b.t.Helper()
	_, err := on.WaitForGuestState(b.t.Context(), 30*time.Second, func(v api.VM) error {
		if v.Owner != on.Name || v.State != "paused" {
			return fmt.Errorf("on %s it is %s", v.Owner, v.State)
		}
		return nil
	})
	b.must(err)
	if text := b.lastEventMessage(on, "guest-resumed"); !strings.Contains(text, how) {
		b.t.Errorf("%s says: %s", on.Name, text)
	}
	b.expectSameScreen(on, before)
	unpaused := time.Now()
	_, err = on.RunVmctl(b.t.Context(), "vm", "unpause", lab.GuestName)
	b.must(err)
	b.expectResumed(on, unpaused)
}

// expectSameScreen compares the screen, freshly rendered for a new viewer, with an earlier one.
func (b *testbed) expectSameScreen(on *lab.Host, before lab.Screenshot) {
	b.t.Helper()
	now := b.screen(on)
	if now.Width != before.Width || now.Height != before.Height {
		b.t.Fatalf("on %s the screen is %dx%d, it was %dx%d", on.Name, now.Width, now.Height, before.Width, before.Height)
	}
	// The VGA cursor blinks by the clock of the QEMU that renders it, so one character cell may
	// differ.
	cells := map[[2]int]int{}
	for at := 0; at < len(now.Pixels); at += 4 {
		if !bytes.Equal(now.Pixels[at:at+4], before.Pixels[at:at+4]) {
			pixel := at / 4
			cells[[2]int{pixel % now.Width / 9, pixel / now.Width / 16}]++
		}
	}
	if len(cells) > 1 {
		b.t.Errorf("on %s the screen differs in %d characters", on.Name, len(cells))
	}
	b.t.Logf("the screen on %s: %dx%d, %d colours, the cursor's pixels that differ: %v", on.Name, now.Width, now.Height, now.ColourCount(), cells)
}

// TestScreenSurvives adds memory and a display to a stopped, protected guest, which the replica
// must accept while it stays open. The paused guest then fails over three times with its screen
// unchanged: into its standby, into a newly started QEMU, and from the second-to-last checkpoint.
func TestScreenSurvives(t *testing.T) {
	b := disposableTestbed(t, resumeLab)
	b.restartWithDisplay()
	b.waitForStandby(b.A, b.B)
	before := b.pauseAndCapture(b.A)
	b.must(b.A.PowerCut(t.Context()))
	b.expectPausedAndUnpause(b.B, "by its standby", before)

	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)
	_, err := b.B.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--standby=false")
	b.must(err)
	before = b.pauseAndCapture(b.B)
	b.must(b.B.PowerCut(t.Context()))
	b.expectPausedAndUnpause(b.A, "started for it", before)

	b.must(b.B.PowerOn(t.Context()))
	b.waitSynced(b.A)
	before = b.pauseAndCapture(b.A)
	b.must(b.A.PowerCut(t.Context()))
	b.must(b.B.KillAgent())
	_, err = b.B.CorruptCheckpoint(b.vm.UUID)
	b.must(err)
	b.must(b.B.StartAgent(t.Context()))
	b.expectPausedAndUnpause(b.B, "the one before the last", before)
}

// restartWithDisplay restarts the guest with more memory and a display.
func (b *testbed) restartWithDisplay() {
	b.t.Helper()
	ctx := b.t.Context()
	stopped := time.Now()
	cmdline := lab.GuestKernelCmdline() + " console=tty0 console=ttyS0 loglevel=7 vt.global_cursor_default=0"
	for _, args := range [][]string{{"stop", "--timeout", "20s"}, {"set", "--memory", "160M", "--display", "vnc", "--append", cmdline}, {"start"}} {
		_, err := b.A.RunVmctl(ctx, append([]string{"vm", args[0], lab.GuestName}, args[1:]...)...)
		b.must(err)
	}
	_, err := b.recorder.WaitForGuestRunningOn(ctx, b.A.Name, stopped.Add(time.Second), time.Minute)
	b.must(err)
	b.initial, err = b.WaitForGuestResponse(ctx, 10*time.Second)
	b.must(err)
	b.lastSynced, err = b.A.WaitForGuestState(ctx, time.Minute, lab.ReplicaSyncedSince(time.Now()))
	b.must(err)
}

// waitForPausedCheckpoint waits until the guest is paused and its replica is in sync with a
// checkpoint newer than since.
func (b *testbed) waitForPausedCheckpoint(on *lab.Host, since time.Time) {
	b.t.Helper()
	_, err := on.WaitForGuestState(b.t.Context(), 20*time.Second, func(v api.VM) error {
		if v.State != "paused" || v.Replica == nil || v.Replica.State != "synced" || v.Checkpoint == nil || !v.Checkpoint.Time.After(since) {
			return fmt.Errorf("it is %s, replica %+v, checkpoint %+v", v.State, v.Replica, v.Checkpoint)
		}
		return nil
	})
	b.must(err)
}
