//go:build long

package e2e

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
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
	s.vmctl("vm", "create", "new", "--os", "windows", "--firmware", "bios", "--memory", "32M", "--disk", "16M", "--nic", "user", "--cdrom", cd, "--cdrom", "empty")
	expectBoot("new", installer)
	s.vmctl("vm", "create", "old", "--memory", "32M", "--image", filepath.Join(s.dir, "disk.raw")+",bus=sata", "--cdrom", cd)
	expectBoot("old", bootMessage)
	s.vmctl("vm", "set", "old", "--boot", "cdrom", "--bus", "virtio")
	expectBoot("old", installer)
	s.vmctl("vm", "cdrom", "old", "eject")
	expectBoot("old", bootMessage)
	if _, err := s.host.RunVmctl(t.Context(), "vm", "cdrom", "old", filepath.Join(s.dir, "disk.raw")); err == nil || !strings.Contains(err.Error(), "not a CD or DVD image") {
		t.Errorf("a disk as a CD: %v", err)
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
	viewer := exec.CommandContext(t.Context(), binary, "--socket", s.lab.B.APISocket(), "vm", "console", "kiosk", "--screen")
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
