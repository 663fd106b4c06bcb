//go:build long

package kvm

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/packaging/lab"
	"vmctl/vm/wait"
)

// deviceSteps are the steps that -kvm.devices selects.
var deviceSteps = []step{
	storageStep("a serial port and a USB device", (*site).checkSerialAndUSB),
	storageStep("a PCI card", (*site).checkPCICard),
}

// startDeviceGuest starts a shell on the emulated host's own kernel, because the test guest's has no USB.
func (s *site) startDeviceGuest(flags string) *lab.SerialShellGuest {
	s.shell(`rm -rf /tmp/initrd; mkdir -p /tmp/initrd/bin /tmp/initrd/proc /tmp/initrd/sys /tmp/initrd/dev; cd /tmp/initrd; cp /bin/busybox bin
printf '#!/bin/busybox sh\n/bin/busybox mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev\n' >init
modprobe --show-depends --all xhci-pci cdc-acm | while read -r _ module; do
  [ -e "${module##*/}" ] || { cp "$module" .; echo "insmod ${module##*/}" >>init; }
done
echo 'dmesg -n 1; PS1="ready> " exec sh' >>init; chmod +x init
find . | busybox cpio -o -H newc >../initrd.cpio`)
	guest, err := lab.StartSerialShellGuest(s.Context(), s.A, lab.GuestName, lab.GuestAddr,
		lab.GuestBootFiles{Kernel: "/inner/host-kernel", Initrd: "/tmp/initrd.cpio"},
		strings.Fields("--disk 16M "+flags)...)
	s.must(err)
	s.vm.UUID = guest.UUID
	return guest
}

const gadgets = "/sys/kernel/config/usb_gadget/"

// plugGadget plugs a modem with two ports into dummy_hcd. The first port answers lines. The second sends all the
// time, so that transfers complete during checkpoints.
func (s *site) plugGadget(number int, name string) {
	s.shell(`mkdir %[1]s%[2]s; cd %[1]s%[2]s; echo 0x04b8 >idVendor; echo 0x0202 >idProduct
mkdir strings/0x409 configs/c.1 functions/acm.0 functions/acm.1; echo %[2]s >strings/0x409/serialnumber; echo Printer >strings/0x409/product
ln -s functions/acm.0 functions/acm.1 configs/c.1; echo dummy_udc.%[3]d >UDC`, gadgets, name, number)
	var serving sync.WaitGroup
	s.Cleanup(serving.Wait)
	ctx := s.Context()
	for port, serve := range []func(*os.File){
		func(tty *os.File) { lab.AnswerLines(tty, "usb-"+name) },
		func(tty *os.File) {
			for err := error(nil); err == nil; time.Sleep(30 * time.Millisecond) {
				_, err = tty.WriteString("tick\n")
			}
		},
	} {
		serving.Go(func() {
			for ; ctx.Err() == nil; wait.Sleep(ctx, 100*time.Millisecond) { // a USB reset hangs the tty up
				fd, err := unix.Open(fmt.Sprint("/dev/ttyGS", 2*number+port), unix.O_RDWR|unix.O_NOCTTY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
				if err != nil {
					continue
				}
				raw := unix.Termios{Cflag: unix.CS8 | unix.CREAD | unix.CLOCAL | unix.B9600}
				raw.Cc[unix.VMIN] = 1
				_ = unix.IoctlSetTermios(fd, unix.TCSETS, &raw)
				tty := os.NewFile(uintptr(fd), "gadget")
				stop := context.AfterFunc(ctx, func() { tty.Close() })
				serve(tty)
				stop()
				tty.Close()
			}
		})
	}
}

func (s *site) expectRefusal(line, fragment string) {
	s.Helper()
	if _, err := s.owner.RunVmctl(s.Context(), strings.Fields(line)...); err == nil || !strings.Contains(err.Error(), fragment) {
		s.Errorf("%s: want a refusal with %q, got %v", line, fragment, err)
	}
}

func (s *site) checkSerialAndUSB() {
	s.shell("modprobe dummy_hcd num=2; modprobe --all libcomposite usb_f_acm cdc-acm; mount -t configfs none /sys/kernel/config")
	for i, h := range s.nodes() {
		s.plugGadget(i, h.Name)
		unplug, err := lab.PlugSerialDevice("/tmp/scale-"+h.Name, "pty-"+h.Name)
		s.must(err)
		s.Cleanup(unplug)
	}
	s.must(s.FormCluster(s.Context()))
	s.cli(s.A, "ha timing 10s") // an emulated host can need more than the default lease to restart its agent
	s.await(func() error {
		if scan := s.cli(s.A, "device scan"); !strings.Contains(scan, "usb:04b8:0202,serial=b") {
			return fmt.Errorf("the scan lacks the gadget:\n%s", scan)
		}
		return nil
	})
	s.expectRefusal("device add printer --on a=usb:04b8:0202", "matches 2 devices")
	s.cli(s.A, "device add printer --on a=usb:04b8:0202,serial=a --on b=usb:04b8:0202,serial=b")
	s.cli(s.A, "device add scale --on a=serial:/tmp/scale-a --on b=serial:/tmp/scale-b")
	guest := s.startDeviceGuest("--protection resume --interval 1 --device printer --device scale,required")
	s.must(guest.WaitForOutput(s.Context(), `kept=42; acm() { echo /dev/$(ls /sys/bus/usb/devices/*:1.$1/tty 2>/dev/null); }; echo ok`, "ok"))
	expectDevices := func(after string) {
		s.Helper()
		began := time.Now()
		guest.Host = s.owner
		s.awaitGuest(lab.GuestInState("running"))
		s.must(guest.AwaitAnswerFrom(s.Context(), "/dev/ttyS1", "pty-"+s.owner.Name))
		s.must(guest.AwaitAnswerFrom(s.Context(), "$(acm 0)", "usb-"+s.owner.Name))
		s.Logf("%s: both devices of %s answer after %v", after, s.owner.Name, time.Since(began).Round(100*time.Millisecond))
		s.must(guest.WaitForOutput(s.Context(), `( (stty raw -echo; cat) <$(acm 2) >/dev/null 2>&1 & ); echo $kept`, "42"))
	}
	expectDevices("boot")

	s.awaitGuest(lab.StandbyQEMUReady)
	descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", s.B.QEMUPID(s.Context(), guest.UUID)))
	open := s.shell("readlink %s || true", strings.Join(descriptors, " "))
	if len(descriptors) == 0 || strings.Contains(open, "/dev/bus/usb") || strings.Contains(open, "/dev/pts") {
		s.Errorf("the standby has open:\n%s", open)
	}

	setPlugged := func(h *lab.Host, udc string) { s.shell("echo %s >%s%s/UDC", udc, gadgets, h.Name) }
	const countDevices = "ls /sys/class/tty | grep -c ACM"
	setPlugged(s.A, "")
	s.awaitAlarm(s.A, "device-missing", true)
	s.must(guest.WaitForOutput(s.Context(), countDevices, "0"))
	setPlugged(s.A, "dummy_udc.0")
	expectDevices("replug")

	const countPlugs = "dmesg | grep -c 'new .* USB device'"
	plugs, err := guest.Run(s.Context(), countPlugs)
	s.must(err)
	s.must(s.A.KillAgent())
	s.must(s.A.StartAgent(s.Context()))
	s.awaitProtected()
	s.must(guest.WaitForOutput(s.Context(), countPlugs, plugs))

	s.cli(s.A, "migrate shop")
	s.owner, s.peer = s.B, s.A
	expectDevices("migration")
	s.awaitProtected()
	s.awaitGuest(lab.ReplicaSyncedSince(time.Now()))
	s.must(s.B.PowerCut(s.Context()))
	s.owner, s.peer = s.A, s.B
	expectDevices("power cut")

	setPlugged(s.B, "")
	s.must(s.B.PowerOn(s.Context()))
	s.awaitProtected()
	s.cli(s.A, "migrate shop --force")
	s.owner, s.peer, guest.Host = s.B, s.A, s.B
	s.must(guest.WaitForOutput(s.Context(), countDevices, "0"))
	setPlugged(s.B, "dummy_udc.1")
	expectDevices("migration to a host without the device")

	s.cli(s.B, "vm set shop --protection none")
	s.cli(s.B, "migrate shop --mode postcopy")
	s.owner, s.peer = s.A, s.B
	expectDevices("post-copy migration")
}

func (s *site) checkPCICard() {
	s.must(s.FormCluster(s.Context()))
	s.expectRefusal("device add root --on a=pci:"+filepath.Base(strings.TrimSpace(s.shell("realpath /sys/block/vda/device/.."))), "the host uses its disk vda")
	s.cli(s.A, "device add card --on a=pci:00:10.0 --on b=pci:00:11")
	s.expectRefusal("vm create x --device card --protection resume", "PCI card cannot be saved")
	guest := s.startDeviceGuest("--protection restart --device card,required")
	// edu inverts what is written to its register 4, and keeps the value, which tells the two cards apart.
	const probe = `d=$(dirname $(grep -l 0x11e8 /sys/bus/pci/devices/*/device)); echo 1 >$d/enable; read bar x <$d/resource; ` +
		`devmem $bar; devmem $((bar+4)); devmem $((bar+4)) 32 0xffff; devmem $((bar+4))`
	const unusedCard = "0x010000ED 0x00000000 0xFFFF0000"
	s.must(guest.WaitForOutput(s.Context(), probe, unusedCard))
	s.awaitProtected()
	if _, err := os.Stat("/sys/bus/pci/devices/0000:00:11.0/driver"); err == nil {
		s.Error("the replica's host has bound its card")
	}
	s.expectRefusal("migrate shop", "PCI card cannot be saved")
	s.expectRefusal("vm set shop --protection ft", "PCI card cannot be saved")
	if snapshot := s.cli(s.A, "--output json snapshot create shop"); !strings.Contains(snapshot, `"memory": false`) {
		s.Errorf("the snapshot has memory: %s", snapshot)
	}
	s.awaitProtected()
	s.must(s.A.PowerCut(s.Context()))
	s.owner, s.peer, guest.Host = s.B, s.A, s.B
	s.await(func() error {
		if console := s.B.SerialLogTail(guest.UUID); !strings.Contains(console, "ready>") {
			return fmt.Errorf("the guest has not booted on b: %s", console)
		}
		return nil
	})
	s.must(guest.WaitForOutput(s.Context(), probe, unusedCard))
}
