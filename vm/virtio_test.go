package vm

import (
	"strings"
	"testing"

	"vmctl/vm/cloudinit"
)

func TestVirtioOfNewGuests(t *testing.T) {
	ft := Protection{Level: ProtectFT}
	for _, test := range []struct {
		requested Spec
		oldPeer   bool
		want      string
	}{
		{Spec{Protection: ft}, false, VirtioLegacy},
		{Spec{Protection: ft}, true, ""},
		{Spec{Protection: ft, Virtio: VirtioModern}, false, ""},
		{Spec{Protection: ft, OS: OSWindows}, false, ""},
		{Spec{Protection: Protection{Level: ProtectResume}}, false, ""},
		{Spec{Virtio: VirtioLegacy}, false, VirtioLegacy},
	} {
		h := testHost()
		h.PeerLacksLegacyVirtio = test.oldPeer
		if got := test.requested.WithDefaults(h).WithVirtioForLevel(test.requested, h).Virtio; got != test.want {
			t.Errorf("%+v: virtio is %q", test, got)
		}
	}
}

func TestEveryVirtioDeviceIsLegacy(t *testing.T) {
	s := Spec{Name: "all", Virtio: VirtioLegacy, Firmware: FirmwareUEFI, Hotplug: new(true), MaxMemory: GiB, CloudInit: &cloudinit.CloudInit{User: "anna"},
		Disks: []Disk{{Size: GiB}, {Size: GiB, Removable: true}}, NICs: []NIC{{Type: NICUser}, {Type: NICUser, Model: ModelE1000E}}}.WithDefaults(testHost())
	legacy := 0
	for _, argument := range Cmdline(s, Layout{}, testHost(), StartOptions{}) {
		isLegacy := strings.Contains(argument, ",disable-modern=on")
		if isLegacy != strings.HasPrefix(argument, "virtio-") {
			t.Errorf("wrong interface: %s", argument)
		}
		if isLegacy {
			legacy++
		}
		if isLegacy && !strings.HasPrefix(argument, "virtio-balloon") && !strings.Contains(argument, "keeper") && !strings.Contains(argument, ",ioeventfd=off") {
			t.Errorf("each pause recreates the ioeventfds of %s", argument)
		}
	}
	if legacy != 8 {
		t.Errorf("%d devices are legacy, want 8", legacy)
	}
	modern := s
	modern.Virtio = ""
	if why := WhyChangeNeedsRestart(s, modern); !strings.Contains(why, "virtio") {
		t.Errorf("changing the interface of a running guest gives %q", why)
	}
	if modern.Virtio = "1.0"; modern.Validate(testHost()) == nil {
		t.Error("an unknown interface is accepted")
	}
}

func TestBIOSBootsFromModernDisks(t *testing.T) {
	for kernel, wantLegacy := range map[string]bool{"": false, "/boot/vmlinuz": true} {
		s := Spec{Name: "bios", Virtio: VirtioLegacy, Kernel: kernel, Disks: []Disk{{Size: GiB}}}.WithDefaults(testHost())
		if device := s.diskDeviceArguments(0, Layout{})[1]; strings.Contains(device, ",disable-modern=on") != wantLegacy {
			t.Errorf("with the kernel %q, the disk is %s", kernel, device)
		}
	}
}
