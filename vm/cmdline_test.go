package vm

import (
	"path/filepath"
	"strings"
	"testing"

	"vmctl/ha/golden"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// cmdlineCases returns the specs that the command line tests share.
func cmdlineCases() map[string]specs.Spec {
	off := false
	return map[string]specs.Spec{
		"minimal": {Name: "minimal"},
		"full": {
			Name: "full", CPUs: 2, Memory: 1536 * specs.MiB,
			Disks: []specs.Disk{{Name: "root", Size: specs.GiB, Format: specs.FormatQcow2}, {Name: "data", Size: specs.GiB, Preallocate: true}},
			NICs: []specs.NIC{
				{Type: specs.NICUser, Forward: []string{"tcp:127.0.0.1:8080:80", "udp:0.0.0.0:5353:53"}},
				{Type: specs.NICBridge, Bridge: "br0"}, {Type: specs.NICTap, Tap: "mytap"},
			},
		},
		"kernel":  {Name: "kernel", Kernel: "/k", Initrd: "/i", Append: "console=ttyS0, quiet", Disks: []specs.Disk{{Size: specs.GiB}}},
		"bare":    {Name: "bare", PVPanic: &off, RNG: &off, GuestAgent: &off},
		"kvm":     {Name: "kvm", Accel: specs.AccelKVM},
		"vnc":     {Name: "vnc", Display: specs.DisplayVNC},
		"seed":    {Name: "seed", CloudInit: &cloudinit.CloudInit{User: "anna", Password: "$6$a$b"}, Disks: []specs.Disk{{Size: specs.GiB}}, NICs: []specs.NIC{{Type: specs.NICUser}}},
		"outside": {Name: "outside", Disks: []specs.Disk{{Path: "/srv/a,b.qcow2", Format: specs.FormatQcow2}}},
	}
}

func TestCmdlineGolden(t *testing.T) {
	for name, s := range cmdlineCases() {
		s.UUID = testUUID
		s = s.WithDefaults(testHost())
		l := NewLayout("/var/lib/vmctl", "/run/vmctl", "/dev/shm/vmctl", s.UUID)
		line := strings.Join(Cmdline(s, l, testHost(), StartOptions{}), "\n") + "\n"
		// A device state loads only into the hardware it was saved from. Update the golden files
		// only if the virtual hardware stays the same.
		golden.Compare(t, filepath.Join("cmdline", name+".golden"), line)
	}
}

// hardwareArguments returns the arguments that must be identical on both hosts.
func hardwareArguments(line []string) string {
	var arguments []string
	for i := 1; i < len(line); i++ {
		switch line[i] {
		case "-device", "-machine", "-cpu", "-smp", "-m", "-global", "-uuid", "-accel", "-rtc", "-append":
			arguments = append(arguments, line[i]+" "+line[i+1])
		}
	}
	return strings.Join(arguments, "\n")
}

func TestCmdlineSameHardwareEverywhere(t *testing.T) {
	for name, s := range cmdlineCases() {
		s = s.WithDefaults(testHost())
		here := NewLayout("/var/lib/vmctl", "/run/vmctl", "/dev/shm/vmctl", s.UUID)
		there := NewLayout("/srv/b,c", "/run/b", "/mnt/ram", s.UUID)
		other := testHost()
		other.QEMU, other.Firmware, other.CPUs = "/opt/qemu", "/opt/bios", 64
		source := Cmdline(s, here, testHost(), StartOptions{})
		target := Cmdline(s, there, other, StartOptions{Incoming: true, UseReplicaDisks: true})
		if a, b := hardwareArguments(source), hardwareArguments(target); a != b {
			t.Errorf("%s: hardware differs:\n%s\n--\n%s", name, a, b)
		}
		text := strings.Join(target, " ")
		if !strings.HasSuffix(text, " -incoming defer -S") {
			t.Errorf("%s: target does not wait: %s", name, text)
		}
		if strings.Contains(text, "driver=qcow2") || strings.Contains(text, "/srv/a,,b") {
			t.Errorf("%s: target does not use its raw replicas: %s", name, text)
		}
		if len(s.Disks) > 0 && !strings.Contains(text, "filename=/srv/b,,c/guests/"+s.UUID+"/disks/") {
			t.Errorf("%s: comma in a path is not escaped: %s", name, text)
		}
	}
}

// TestCmdlineAddressesAreUnique checks that every device of the largest possible guest has a unique
// ID and address.
func TestCmdlineAddressesAreUnique(t *testing.T) {
	s := specs.Spec{Name: "big"}
	for range specs.MaxDisks {
		s.Disks = append(s.Disks, specs.Disk{Size: specs.GiB})
	}
	for range specs.MaxNICs {
		s.NICs = append(s.NICs, specs.NIC{})
	}
	s = s.WithDefaults(testHost())
	if err := Validate(s, testHost()); err != nil {
		t.Fatal(err)
	}
	seen := map[string]bool{}
	line := Cmdline(s, NewLayout("/s", "/r", "/m", s.UUID), testHost(), StartOptions{Paused: true})
	for _, argument := range line {
		for _, part := range strings.Split(argument, ",") {
			key, _, _ := strings.Cut(part, "=")
			unique := map[string]bool{"addr": true, "id": true, "node-name": true, "mac": true, "bootindex": true, "path": true}
			if unique[key] && seen[part] {
				t.Errorf("%s is used twice", part)
			}
			seen[part] = true
		}
	}
	if line[len(line)-1] != "-S" || seen["addr=0x1f"] || seen["addr=0x1c"] {
		t.Errorf("line: %v", line)
	}
}
