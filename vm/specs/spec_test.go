package specs

import (
	"encoding/json"
	"errors"
	"math"
	"reflect"
	"strings"
	"testing"

	"github.com/vmihailenco/msgpack/v5"
	"go.yaml.in/yaml/v4"

	"vmctl/vm/cloudinit"
	"vmctl/vm/parse"
)

const testUUID = "1b4e28ba-2fa1-11d2-883f-0016d3cca427"

// fixedHost is a Host without files.
type fixedHost HostInfo

func (h fixedHost) Info() HostInfo { return HostInfo(h) }

func (fixedHost) FileStamp(string) string { return "" }

func testHost() fixedHost { return fixedHost{Accel: AccelTCG, CPUs: 4, Memory: 8 * GiB} }

func validate(s Spec, h Host) error { return s.Problems(h).Err(s.Name) }

func TestSpecRoundTrip(t *testing.T) {
	parsed, err := ParseSpec([]byte(fullSpec))
	if err != nil {
		t.Fatal(err)
	}
	want := parsed.WithDefaults(testHost())
	codecs := map[string]func(*Spec) error{
		"yaml": func(s *Spec) error {
			data, err := yaml.Marshal(want)
			if err == nil {
				*s, err = ParseSpec(data)
			}
			return err
		},
		"json as a file": func(s *Spec) error {
			data, err := json.MarshalIndent(want, "", "  ")
			if err == nil {
				*s, err = ParseSpec(data)
			}
			return err
		},
		"json": func(s *Spec) error {
			data, err := json.Marshal(want)
			return errors.Join(err, json.Unmarshal(data, s))
		},
		"msgpack": func(s *Spec) error {
			data, err := msgpack.Marshal(want)
			return errors.Join(err, msgpack.Unmarshal(data, s))
		},
	}
	for name, codec := range codecs {
		var got Spec
		if err := codec(&got); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: %v\ngot  %+v\nwant %+v", name, err, got, want)
		}
	}
}

// TestTagsAgree checks that YAML, JSON and msgpack use the same field names, so that users need to
// learn only one set.
func TestTagsAgree(t *testing.T) {
	for _, value := range []any{Spec{}, Disk{}, NIC{}, Protection{}, Restart{}, Recovery{}} {
		typ := reflect.TypeOf(value)
		for i := range typ.NumField() {
			field := typ.Field(i)
			tagName := func(key string) string { w, _, _ := strings.Cut(field.Tag.Get(key), ","); return w }
			if tagName("yaml") == "-" && tagName("json") == "-" {
				continue // Users never see this field.
			}
			if tagName("yaml") == "" || tagName("yaml") != tagName("json") || tagName("yaml") != tagName("msgpack") {
				t.Errorf("%s.%s: tags differ: %s", typ.Name(), field.Name, field.Tag)
			}
		}
	}
}

// TestHardwareOnlySpecDropsTheRest checks that a guest's names, files, networks and policies do not count as hardware.
func TestHardwareOnlySpecDropsTheRest(t *testing.T) {
	s, err := ParseSpec([]byte(fullSpec))
	if err != nil {
		t.Fatal(err)
	}
	s.OriginalName, s.Description, s.Labels, s.Template = "old", "text", map[string]string{"lane": "1"}, true
	s.OS, s.Boot, s.Limits, s.Standby = OSWindows, []string{"root"}, Limits{CPU: 1}, new(true)
	s.CDROMs, s.CloudInit = []Drive{{Image: "/a.iso"}}, &cloudinit.CloudInit{User: "anna"}
	s.Devices = []Device{{Name: "scale", Type: SerialDevice, Required: true}}
	s.Disks = append(s.Disks, Disk{Pool: "san", ReplicaPool: "ssd", Volume: "v", Preallocate: true, Bus: BusSATA, Removable: true, Slot: 5})
	s.NICs = append(s.NICs, NIC{
		Type: NICTap, Tap: "t0", Network: "back", VLAN: 20, Filter: FilterMAC, IP: []string{"10.0.0.5"}, Model: ModelE1000E, Removable: true, Slot: 5,
	})
	want := Spec{
		Name: "trial", CPUs: 2, Memory: 1536 * MiB, Machine: "pc-q35-7.2", CPU: "max", Accel: AccelTCG, PVPanic: new(false),
		CDROMs: []Drive{{}}, CloudInit: &cloudinit.CloudInit{}, Devices: []Device{{Type: SerialDevice}},
		Disks: []Disk{
			{Name: "disk0", Format: FormatRaw},
			{Name: "disk1", Format: FormatRaw},
			{Name: "disk2", Format: FormatRaw, Preallocate: true, Bus: BusSATA, Removable: true, Slot: 5},
		},
		NICs: []NIC{
			{Type: NICUser, MAC: "52:54:00:00:00:00"},
			{Type: NICBridge, MAC: "52:54:00:00:00:01"},
			{Type: NICBridge, MAC: "52:54:00:00:00:02", Model: ModelE1000E, Removable: true, Slot: 5},
		},
	}
	if got := HardwareOnlySpec(s); !reflect.DeepEqual(got, want) || s.Disks[0].Name != "root" {
		t.Errorf("got  %+v\nwant %+v\nfrom %+v", got, want, s)
	}
}

func TestDefaults(t *testing.T) {
	minimal := Spec{Name: "a", Disks: []Disk{{Size: GiB}}, NICs: []NIC{{}, {Bridge: "br0"}, {Tap: "t0"}}}
	s := minimal.WithDefaults(testHost())
	if err := validate(s, testHost()); err != nil {
		t.Errorf("a minimal spec with defaults is refused: %v", err)
	}
	if again := s.WithDefaults(fixedHost{Accel: AccelKVM}); !reflect.DeepEqual(again, s) {
		t.Errorf("defaults change a complete spec:\n%+v\n%+v", s, again)
	}
	if minimal.Disks[0].Name != "" || minimal.NICs[0].MAC != "" {
		t.Error("defaults wrote into the caller's spec")
	}
	if s.NICs[1].Type != NICBridge || s.NICs[2].Type != NICTap || s.NICs[0].Type != NICUser {
		t.Errorf("nic types: %+v", s.NICs)
	}
	if s.NICs[0].MAC == s.NICs[1].MAC || !strings.HasPrefix(s.NICs[0].MAC, "52:54:00:") {
		t.Errorf("MAC addresses: %+v", s.NICs)
	}
	fixed := Spec{Name: "a", UUID: testUUID, NICs: []NIC{{}}}
	if a, b := fixed.WithDefaults(testHost()), fixed.WithDefaults(testHost()); !reflect.DeepEqual(a, b) {
		t.Error("defaults of the same UUID differ")
	}
	if kvm := (Spec{Accel: AccelAuto}).WithDefaults(fixedHost{Accel: AccelKVM}); kvm.Accel != AccelKVM || kvm.CPU != BaselineCPU+",host-phys-bits=off" {
		t.Errorf("on KVM: accel %s, cpu %s", kvm.Accel, kvm.CPU)
	}
	if s.Accel != AccelTCG || s.CPU != BaselineCPU {
		t.Errorf("on TCG: accel %s, cpu %s", s.Accel, s.CPU)
	}
}

func TestResourceUse(t *testing.T) {
	tcg := Spec{Memory: GiB, CPUs: 2, Accel: AccelTCG}.ResourceRequirements()
	kvm := Spec{Memory: GiB, CPUs: 2, Accel: AccelKVM}.ResourceRequirements()
	if kvm.Memory <= GiB || tcg.Memory <= kvm.Memory || tcg.CPUs != 2 {
		t.Errorf("tcg %v, kvm %v", tcg, kvm)
	}
	if huge := (Spec{Memory: 1<<63 - 1}).ResourceRequirements(); huge.Memory < 1<<62 {
		t.Errorf("memory use overflowed: %d", huge.Memory)
	}
}

func TestLimitsCheck(t *testing.T) {
	for want, l := range map[string]Limits{
		"":                 {CPU: 1.5, CPUWeight: 50, Memory: 1 << 30, IORead: 1 << 20, IOWrite: 1 << 20},
		"limits cpu NaN":   {CPU: math.NaN()},
		"limits cpu 0.01":  {CPU: 0.01},
		"use 1 to 10000":   {CPUWeight: 10001},
		"need 512M":        {Memory: 511 << 20},
		"limits io_write":  {IOWrite: 50},
		"NICs on a bridge": {NetRate: 1 << 20},
	} {
		if got := parse.Join(l.check(512<<20, true), "; "); !strings.Contains(got, want) || (got == "") != (want == "") {
			t.Errorf("%+v: %q, want %q", l, got, want)
		}
	}
}

func TestLabelSelector(t *testing.T) {
	labels := map[string]string{"role": "till", "lane": "1"}
	for terms, want := range map[string]bool{
		"role=till": true, "role=till lane=2": false, "role!=db": true, "site!=x": true, "lane": true, "!lane": false, "!site": true,
	} {
		if matches, err := ParseLabelSelector(strings.Fields(terms)); err != nil || matches(labels) != want {
			t.Errorf("%s: want %t; error %v", terms, want, err)
		}
	}
	for _, term := range []string{"", "role=", "role!=", "=till", "!role=till"} {
		if _, err := ParseLabelSelector([]string{term}); err == nil {
			t.Errorf("%q was accepted", term)
		}
	}
}

// TestCPUWithUnknownPeer checks that a guest never silently gets a lower CPU level because the peer
// has not reported its CPU.
func TestCPUWithUnknownPeer(t *testing.T) {
	h := fixedHost{Accel: AccelKVM, HasPartner: true}
	for model, refused := range map[string]bool{"": true, "auto,+rdrand": true, "x86-64-v3": false} {
		s := Spec{Name: "db", Accel: AccelKVM, CPU: model}
		if text := s.CPUModelWarning(h); !strings.Contains(text, "has not reported its CPU") || (s.CheckAutoCPUModelResolvable(h) != nil) != refused {
			t.Errorf("cpu %q: warning %q, error %v", model, text, s.CheckAutoCPUModelResolvable(h))
		}
	}
	if s := (Spec{Accel: AccelKVM, CPU: BaselineCPU}); s.CPUModelWarning(h) != "" || s.CheckAutoCPUModelResolvable(h) != nil {
		t.Errorf("a stored model: warning %q, error %v", s.CPUModelWarning(h), s.CheckAutoCPUModelResolvable(h))
	}
}

func TestCPULevelOfPeer(t *testing.T) {
	h := fixedHost{HasPartner: true}
	h.PartnerCapabilities.TCG = CPUSupport{Vendor: "AuthenticAMD"}
	s := Spec{Name: "db", CPU: "x86-64-v3"}.WithDefaults(h)
	if err := s.CheckHostsSupportCPUModel(h); err != nil {
		t.Errorf("an unprotected guest: %v", err)
	}
	s.Protection.Level = ProtectRestart
	if err := s.CheckHostsSupportCPUModel(h); err == nil || !strings.Contains(err.Error(), "the guest's partner supports only x86-64-v1") {
		t.Errorf("a protected guest: %v", err)
	}
}

// TestStoredWindowsCPU checks that Windows guests created by release 0.2.0 keep their CPU model,
// with or without enlightenments.
func TestStoredWindowsCPU(t *testing.T) {
	for _, model := range []string{"Haswell", BaselineCPU + ",hv-relaxed,hv-vapic,hv-time,hv-spinlocks=0x1fff"} {
		if got := (Spec{OS: OSWindows, Accel: AccelKVM, CPU: model}).WithDefaults(fixedHost{}).CPU; got != model {
			t.Errorf("%q became %q", model, got)
		}
	}
}

func TestVirtioOfNewGuests(t *testing.T) {
	ft := Protection{Level: ProtectFT}
	for _, test := range []struct {
		requested Spec
		want      string
	}{
		{Spec{Protection: ft}, VirtioLegacy},
		{Spec{Protection: ft, Virtio: VirtioModern}, ""},
		{Spec{Protection: ft, OS: OSWindows}, ""},
		{Spec{Protection: Protection{Level: ProtectResume}}, ""},
		{Spec{Virtio: VirtioLegacy}, VirtioLegacy},
	} {
		h := testHost()
		if got := test.requested.WithDefaults(h).WithVirtioForLevel(test.requested).Virtio; got != test.want {
			t.Errorf("%+v: virtio is %q", test, got)
		}
	}
}

func TestParseDiskResize(t *testing.T) {
	for _, test := range []struct {
		text string
		now  Size
		want Size // 0 if rejected
	}{
		{"2G", GiB, 2 * GiB},
		{"+1G", GiB, 2 * GiB},
		{" +512 ", MiB, MiB + 512},
		{"1G", 2 * GiB, GiB}, // rejecting a shrink is up to the caller
		{"+0", GiB, GiB},
		{"-1G", GiB, 0},
		{"+-1G", GiB, 0},
		{"++1G", GiB, 0},
		{"", GiB, 0},
		{"+", GiB, 0},
		{"1GB", GiB, 0},
		{"100", GiB, 0},
		{"+1", GiB, 0},
		{"2P", GiB, 0},
		{"+8000P", PiB, 0},
	} {
		growth, err := ParseDiskResize(test.text)
		var got int64
		if err == nil {
			got, err = growth.TargetSize(int64(test.now))
		}
		if (err == nil) != (test.want != 0) || err == nil && Size(got) != test.want {
			t.Errorf("%q of %v: %v, %v", test.text, test.now, Size(got), err)
		}
	}
}

func TestWithDiskSizeCopiesTheSpec(t *testing.T) {
	was := Spec{Disks: []Disk{{Name: "a", Size: MiB}, {Name: "b", Path: "/x"}}}
	now := was.WithDiskSize(0, int64(GiB)).WithDiskSize(1, int64(GiB))
	if was.Disks[0].Size != MiB || now.Disks[0].Size != GiB || now.Disks[1].Size != 0 {
		t.Errorf("%+v became %+v", was.Disks, now.Disks)
	}
}
