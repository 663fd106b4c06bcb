package vm

import (
	"strings"
	"testing"

	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

func TestEveryVirtioDeviceIsLegacy(t *testing.T) {
	s := specs.Spec{Name: "all", Virtio: specs.VirtioLegacy, Firmware: specs.FirmwareUEFI, Hotplug: new(true), MaxMemory: specs.GiB, CloudInit: &cloudinit.CloudInit{User: "anna"},
		Disks: []specs.Disk{{Size: specs.GiB}, {Size: specs.GiB, Removable: true}}, NICs: []specs.NIC{{Type: specs.NICUser}, {Type: specs.NICUser, Model: specs.ModelE1000E}}}.WithDefaults(testHost())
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
	if modern.Virtio = "1.0"; Validate(modern, testHost()) == nil {
		t.Error("an unknown interface is accepted")
	}
}

func TestBIOSBootsFromModernDisks(t *testing.T) {
	for kernel, wantLegacy := range map[string]bool{"": false, "/boot/vmlinuz": true} {
		s := specs.Spec{Name: "bios", Virtio: specs.VirtioLegacy, Kernel: kernel, Disks: []specs.Disk{{Size: specs.GiB}}}.WithDefaults(testHost())
		if device := diskDeviceArguments(s, 0, Layout{})[1]; strings.Contains(device, ",disable-modern=on") != wantLegacy {
			t.Errorf("with the kernel %q, the disk is %s", kernel, device)
		}
	}
}
