package vm

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/ha/golden"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

const testUUID = "1b4e28ba-2fa1-11d2-883f-0016d3cca427"

func testHost() Host {
	return Host{Accel: specs.AccelTCG, CPUs: 4, Memory: 8 * specs.GiB, QEMU: "/usr/bin/qemu-system-x86_64",
		Firmware: "/usr/share/seabios/bios-256k.bin"}
}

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
		"kernel": {Name: "kernel", Kernel: "/k", Initrd: "/i", Append: "console=ttyS0, quiet", Disks: []specs.Disk{{Size: specs.GiB}}},
		"bare":   {Name: "bare", PVPanic: &off, RNG: &off, GuestAgent: &off},
		"kvm":    {Name: "kvm", Accel: specs.AccelKVM},
		"vnc":    {Name: "vnc", Display: specs.DisplayVNC},
		"seed": {
			Name: "seed", CloudInit: &cloudinit.CloudInit{User: "anna", Password: "$6$a$b"},
			Disks: []specs.Disk{{Size: specs.GiB}}, NICs: []specs.NIC{{Type: specs.NICUser}},
		},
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

func TestDiskShowsItsSerialNumber(t *testing.T) {
	s := specs.Spec{Name: "till", UUID: testUUID, Disks: []specs.Disk{{Size: specs.GiB, Serial: "WD,1"}, {Size: specs.GiB}}}.WithDefaults(testHost())
	line := strings.Join(Cmdline(s, NewLayout("/a", "/b", "/c", s.UUID), testHost(), StartOptions{}), " ")
	if !strings.Contains(line, "serial=WD,,1,") || !strings.Contains(line, "serial=disk1,") {
		t.Errorf("got %s", line)
	}

	for serial, isValid := range map[string]bool{"WD-1 a_B": true, strings.Repeat("1", 21): false, "a\nb": false} {
		s.Disks[0].Serial = serial
		if err := Validate(s, testHost()); (err == nil) != isValid {
			t.Errorf("%q: %v", serial, err)
		}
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

// TestAddressWidthOnRHEL checks that a new guest overrides RHEL's host-phys-bits=on, and that a guest of
// release 0.3.0 keeps its CPU model until its user chooses another.
func TestAddressWidthOnRHEL(t *testing.T) {
	h := Host{Accel: specs.AccelKVM, PhysBits: 46, HasPeer: true}
	h.PeerCapabilities.KVM = specs.CPUSupport{Vendor: "GenuineIntel", PhysBits: 39}
	const stored, fixed = "qemu64,phys-bits=39", "qemu64,host-phys-bits=off,phys-bits=39"
	if got := cpuArgument(specs.Spec{CPU: "x86-64-v1"}.WithDefaults(h), h); got != fixed {
		t.Errorf("a new guest gets -cpu %s", got)
	}
	old := specs.Spec{Accel: specs.AccelKVM, CPU: stored}.WithDefaults(h)
	for requested, want := range map[string]string{
		stored: stored, "x86-64-v1": stored, "x86-64-v1,host-phys-bits=off": fixed, "Haswell": "Haswell,host-phys-bits=off,phys-bits=39",
	} {
		changed := old
		changed.CPU = requested
		if got := cpuArgument(changed.WithDefaultsForChange(old, h), h); got != want {
			t.Errorf("after --cpu %s, an earlier guest gets -cpu %s, want %s", requested, got, want)
		}
	}
	if got := specs.KeepStoredModel(stored, specs.AutoCPU, fixed); got != fixed {
		t.Errorf("--cpu auto chooses %s", got)
	}
	if got := cpuArgument(specs.Spec{Accel: specs.AccelKVM, CPU: "qemu64,host-phys-bits=off"}, Host{PhysBits: 39}); got != fixed {
		t.Errorf("a guest of wide hosts boots on a narrow one with -cpu %s", got)
	}
}

// knownHost is a Host with given capabilities.
type knownHost struct {
	Host
	info specs.HostInfo
}

func (h knownHost) Info() specs.HostInfo { return h.info }

func TestWithFastIO(t *testing.T) {
	modern := specs.QEMUCapabilities{Vhost: true, KVM: specs.CPUSupport{Vendor: "GenuineIntel"}}
	bare := specs.QEMUCapabilities{KVM: modern.KVM}
	const queues, vhost = "num-queues=4", "vhost=on,queues=4"
	for name, test := range map[string]struct {
		peer   specs.QEMUCapabilities
		change func(*specs.Spec)
		want   []string
	}{
		"everything":           {modern, nil, []string{queues, vhost}},
		"many SynICs":          {modern, func(s *specs.Spec) { s.CPU, s.MaxCPUs = "max,hv-synic", 32 }, []string{queues}},
		"a peer without vhost": {bare, nil, []string{queues}},
		"a peer of 0.2.0":      {specs.QEMUCapabilities{}, nil, nil},
		"ft":                   {modern, func(s *specs.Spec) { s.Protection.Level = specs.ProtectFT }, nil},
		"restart":              {modern, func(s *specs.Spec) { s.Protection.Level = specs.ProtectRestart }, []string{queues, vhost}},
		"resume":               {modern, func(s *specs.Spec) { s.Protection.Level = specs.ProtectResume }, []string{"vhost=on"}},
		"resume with queues":   {modern, func(s *specs.Spec) { s.Protection.Level, s.Queues = specs.ProtectResume, 4 }, []string{queues, vhost}},
		"emulation":            {modern, func(s *specs.Spec) { s.Accel = specs.AccelTCG }, nil},
		"the user's choice":    {modern, func(s *specs.Spec) { s.Vhost, s.Queues = new(false), 1 }, nil},
		"an Intel NIC":         {modern, func(s *specs.Spec) { s.NICs[0].Model = specs.ModelE1000E }, []string{queues}},
	} {
		s := specs.Spec{Name: "db", CPUs: 6, Accel: specs.AccelKVM, Disks: []specs.Disk{{Size: specs.GiB}}, NICs: []specs.NIC{{Bridge: "br0"}}}
		if test.change != nil {
			test.change(&s)
		}
		pair := knownHost{info: specs.HostInfo{Capabilities: modern, HasPartner: true, PartnerCapabilities: test.peer}}
		s = s.WithDefaults(Host{}).WithMultiqueueAndVhost(s, pair)
		line := strings.Join(Cmdline(s, Layout{}, Host{}, StartOptions{}), " ")
		for _, option := range []string{queues, vhost, "vhost=on"} {
			if want := strings.Contains(strings.Join(test.want, " "), option); strings.Contains(line, option) != want {
				t.Errorf("%s: %s is wanted: %t, in %s", name, option, want, line)
			}
		}
	}
}

// TestWithoutVhost checks that the guest's hardware does not depend on whether the host has
// vhost-net.
func TestWithoutVhost(t *testing.T) {
	s := specs.Spec{Name: "db", Queues: 2, Vhost: new(true), NICs: []specs.NIC{{Bridge: "br0"}}}.WithDefaults(Host{})
	with, without := Cmdline(s, Layout{}, Host{}, StartOptions{}), Cmdline(s, Layout{}, Host{}, StartOptions{NoVhost: true})
	line := strings.Join(with, " ")
	if strings.Replace(line, "vhost=on", "vhost=off", 1) != strings.Join(without, " ") || !strings.Contains(line, "mq=on,vectors=6,queue_reset=off") {
		t.Errorf("with vhost-net %q, without %q", with, without)
	}
}

// TestVhostGuestSwitchesToFT checks that the switch needs no restart.
func TestVhostGuestSwitchesToFT(t *testing.T) {
	before := specs.Spec{Name: "db", Queues: 2, Vhost: new(true), NICs: []specs.NIC{{Bridge: "br0"}}}.WithDefaults(Host{})
	after := before
	after.Protection = specs.Protection{Level: specs.ProtectFT}.WithDefaults()
	if err, why := after.ValidateChange(before, Host{}), WhyChangeNeedsRestart(before, after); err != nil || why != "" {
		t.Errorf("the switch is refused: %v %s", err, why)
	}
}

func TestEveryVirtioDeviceIsLegacy(t *testing.T) {
	s := specs.Spec{
		Name: "all", Virtio: specs.VirtioLegacy, Firmware: specs.FirmwareUEFI, Hotplug: new(true), MaxMemory: specs.GiB,
		CloudInit: &cloudinit.CloudInit{User: "anna"},
		Disks:     []specs.Disk{{Size: specs.GiB}, {Size: specs.GiB, Removable: true}},
		NICs:      []specs.NIC{{Type: specs.NICUser}, {Type: specs.NICUser, Model: specs.ModelE1000E}},
	}.WithDefaults(testHost())
	legacy := 0
	for _, argument := range Cmdline(s, Layout{}, testHost(), StartOptions{}) {
		isLegacy := strings.Contains(argument, ",disable-modern=on")
		if isLegacy != strings.HasPrefix(argument, "virtio-") {
			t.Errorf("wrong interface: %s", argument)
		}
		if isLegacy {
			legacy++
		}
		isRarelyUsed := strings.HasPrefix(argument, "virtio-balloon") || strings.Contains(argument, "keeper")
		if isLegacy && !isRarelyUsed && !strings.Contains(argument, ",ioeventfd=off") {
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
		if device := diskDeviceArguments(s, 0, Layout{}, StartOptions{})[1]; strings.Contains(device, ",disable-modern=on") != wantLegacy {
			t.Errorf("with the kernel %q, the disk is %s", kernel, device)
		}
	}
}

func TestCompatCheckHasTheGuestsDiskDevices(t *testing.T) {
	for _, kernel := range []string{"", "/boot/vmlinuz"} {
		s := specs.Spec{Name: "bios", Virtio: specs.VirtioLegacy, Kernel: kernel, Disks: []specs.Disk{{Size: specs.GiB}}}.WithDefaults(testHost())
		guest, checked := diskDeviceArguments(s, 0, Layout{}, StartOptions{})[1], diskDeviceArguments(specs.HardwareOnlySpec(s), 0, Layout{}, StartOptions{})[1]
		if strings.Contains(guest, "disable-modern") != strings.Contains(checked, "disable-modern") {
			t.Errorf("with the kernel %q, the guest has %s, but the check has %s", kernel, guest, checked)
		}
	}
}

func FuzzParseSpec(f *testing.F) {
	f.Add([]byte("name: a\ndisks: [{size: 1G}]\n"))
	f.Add([]byte("name: &x a\nuuid: *x\n---\n"))
	f.Add([]byte("protection: {interval_seconds: .nan}\nrestart: {backoff_seconds: -.inf}"))
	seeds, _ := filepath.Glob("specs/testdata/*.yaml")
	for _, seed := range seeds {
		data, err := os.ReadFile(seed)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(data)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		s, err := specs.ParseSpec(data)
		if err != nil {
			if !errors.Is(err, specs.ErrBadSpec) {
				t.Errorf("not an ErrBadSpec: %v", err)
			}
			return
		}
		s = s.WithDefaults(testHost())
		if s.Problems(testHost()) != nil {
			return
		}
		// An accepted spec must not put a NUL or a newline into any argument.
		for _, argument := range Cmdline(s, NewLayout("/s", "/r", "/m", s.UUID), testHost(), StartOptions{}) {
			if strings.ContainsRune(argument, 0) || strings.ContainsRune(argument, '\n') {
				t.Errorf("argument %q", argument)
			}
		}
	})
}

// TestBIOSSetsUpOneDiskBesideAnInitrd checks the condition on which SeaBIOS skips a disk: -boot strict=on, and no bootindex.
func TestBIOSSetsUpOneDiskBesideAnInitrd(t *testing.T) {
	for initrd, want := range map[string]int{"": 3, "/boot/initrd": 1} {
		s := specs.Spec{Name: "web", Kernel: "/boot/vmlinuz", Initrd: initrd}
		s.Disks = []specs.Disk{{Size: specs.GiB}, {Size: specs.GiB}, {Size: specs.GiB}}
		s = s.WithDefaults(testHost())

		line := strings.Join(Cmdline(s, NewLayout("/s", "/r", "/m", s.UUID), testHost(), StartOptions{}), " ")
		if strings.Count(line, "bootindex=") != want || !strings.Contains(line, "-boot strict=on") {
			t.Errorf("with the initrd %q, want %d bootable disks: %s", initrd, want, line)
		}
	}
}
