package vm

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"vmctl/vm/host"

	"github.com/vmihailenco/msgpack/v5"
	"go.yaml.in/yaml/v3"
)

const testUUID = "1b4e28ba-2fa1-11d2-883f-0016d3cca427"

const fullSpec = `
name: web
uuid: 1b4e28ba-2fa1-11d2-883f-0016d3cca427
cpus: 2
memory: 1.5G
machine: pc-q35-7.2
cpu: max
accel: tcg
disks:
  - {name: root, size: 10G, format: qcow2, image: /images/debian.qcow2}
  - {path: /dev-disks/data.raw}
nics:
  - {type: user, forward: ["tcp:127.0.0.1:8080:80"]}
  - {bridge: br0, mac: "52:54:00:00:00:01"}
kernel: /boot/vmlinuz
initrd: /boot/initrd
append: console=ttyS0 quiet
protection: {level: resume, interval_seconds: 0.5, resync_rate: 50M}
restart: {policy: always, attempts: 5, window_seconds: 60, backoff_seconds: 1}
isolation: stop
recovery: {action: restart, priority: 5, after: [db, cache], attempts: 2, backoff_seconds: 3, failback: when-synced, settle_seconds: 30, home: a}
autostart: true
pvpanic: false
`

func testHost() Host {
	return Host{Accel: AccelTCG, CPUs: 4, Memory: 8 * GiB, QEMU: "/usr/bin/qemu-system-x86_64",
		Firmware: "/usr/share/seabios/bios-256k.bin"}
}

func TestParseSpec(t *testing.T) {
	s, err := ParseSpec([]byte(fullSpec))
	if err != nil {
		t.Fatal(err)
	}
	off := false
	want := Spec{
		Name: "web", UUID: testUUID, CPUs: 2, Memory: 1536 * MiB, Machine: "pc-q35-7.2", CPU: "max", Accel: "tcg",
		Disks:  []Disk{{Name: "root", Size: 10 * GiB, Format: "qcow2", Image: "/images/debian.qcow2"}, {Path: "/dev-disks/data.raw"}},
		NICs:   []NIC{{Type: "user", Forward: []string{"tcp:127.0.0.1:8080:80"}}, {Bridge: "br0", MAC: "52:54:00:00:00:01"}},
		Kernel: "/boot/vmlinuz", Initrd: "/boot/initrd", Append: "console=ttyS0 quiet",
		Protection: Protection{Level: "resume", IntervalSeconds: 0.5, ResyncRate: 50 * MiB},
		Restart:    Restart{Policy: "always", Attempts: 5, WindowSeconds: 60, BackoffSeconds: 1},
		Isolation:  "stop",
		Recovery: Recovery{Action: "restart", Priority: 5, After: []string{"db", "cache"}, Attempts: 2, BackoffSeconds: 3,
			Failback: "when-synced", SettleSeconds: 30, Home: "a"},
		Autostart: true, PVPanic: &off,
	}
	if !reflect.DeepEqual(s, want) {
		t.Errorf("got  %+v\nwant %+v", s, want)
	}
	if s.Protection.CheckpointInterval().Milliseconds() != 500 {
		t.Errorf("interval is %v", s.Protection.CheckpointInterval())
	}
}

func TestParseSpecRefuses(t *testing.T) {
	tests := map[string]struct{ file, want string }{
		"unknown field":        {"name: a\nmemroy: 1G\n", `line 2: unknown field "memroy" of a guest`},
		"unknown disk field":   {"name: a\ndisks:\n  - name: x\n    sise: 1G\n", `line 4: unknown field "sise" of a disk`},
		"two mistakes":         {"nmae: a\nmemory: 1Q\n", `unknown unit "Q"`},
		"another tool's word":  {"name: a\nram: 1G\n", "unknown field \"ram\" of a guest; use `memory`"},
		"disk for disks":       {"name: a\ndisk: [{size: 1G}]\n", `unknown field "disk" of a guest; did you mean "disks"?`},
		"priority at the top":  {"name: a\npriority: 3\n", "unknown field \"priority\" of a guest; write `recovery: {priority: ...}`"},
		"a shorter word":       {"name: a\ninterval: 3\n", "write `protection: {interval_seconds: ...}`"},
		"in two parts":         {"name: a\nattempts: 3\n", "write `recovery: {attempts: ...}` or `restart: {attempts: ...}`"},
		"no time":              {"name: a\nprotection: {interval_seconds: soon}\n", `line 2: interval_seconds: "soon" is not a time`},
		"no switch":            {"name: a\nautostart: maybe\n", `line 2: autostart: "maybe" is not true or false`},
		"a blank before it":    {" name: a\ncpus: 2\n", "the file continues after the end"},
		"unknown recovery":     {"name: a\nrecovery: {befor: [x]}\n", `line 2: unknown field "befor" of recovery`},
		"bad size":             {"name: a\nmemory: 512MB\n", "line 2: size \"512MB\": unit MB is ambiguous"},
		"size of a list":       {"name: a\nmemory: [1]\n", "line 2: a size such as 512M is expected"},
		"wrong type":           {"name: a\ncpus: many\n", "line 2: `many`: a whole number is expected here"},
		"a word for a mapping": {"name: a\nprotection: resume\n", "line 2: `resume`: a mapping (level: resume and so on) is expected here"},
		"a list for a guest":   {"[1, 2]", "line 1: a guest (name: NAME and so on) is expected here"},
		"twice":                {"name: a\nname: b\n", "already defined"},
		"two documents":        {"name: a\n---\nname: b\n", "second YAML document"},
		"empty":                {"", "empty"},
		"not YAML":             {"name: [", "line 1"},
		"too large":            {strings.Repeat("#", maxSpecSize+1), "larger than 1MiB"},
	}
	for name, test := range tests {
		_, err := ParseSpec([]byte(test.file))
		if !errors.Is(err, ErrBadSpec) || !strings.Contains(err.Error(), test.want) {
			t.Errorf("%s: got %v, want %q", name, err, test.want)
		}
	}
	_, err := ParseSpec([]byte(tests["two mistakes"].file))
	if !strings.Contains(err.Error(), "nmae") {
		t.Errorf("only the first of two mistakes is reported: %v", err)
	}
}

// TestAlternativeSyntax checks that quoted numbers, durations with units and alternative boolean
// spellings are accepted.
func TestAlternativeSyntax(t *testing.T) {
	s, err := ParseSpec([]byte(`{name: a, cpus: "2", memory: 67108864, autostart: on, rng: "no", protection: {interval_seconds: 250ms}, restart: {window_seconds: 7d, backoff_seconds: "2"}}`))
	off := false
	want := Spec{
		Name: "a", CPUs: 2, Memory: 64 * MiB, Autostart: true, RNG: &off, Protection: Protection{IntervalSeconds: 0.25},
		Restart: Restart{WindowSeconds: 7 * 86400, BackoffSeconds: 2},
	}
	if err != nil || !reflect.DeepEqual(s, want) {
		t.Errorf("%v\ngot  %+v\nwant %+v", err, s, want)
	}
}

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

func TestDefaults(t *testing.T) {
	minimal := Spec{Name: "a", Disks: []Disk{{Size: GiB}}, NICs: []NIC{{}, {Bridge: "br0"}, {Tap: "t0"}}}
	s := minimal.WithDefaults(testHost())
	if err := s.Validate(testHost()); err != nil {
		t.Errorf("a minimal spec with defaults is refused: %v", err)
	}
	if again := s.WithDefaults(Host{Accel: AccelKVM}); !reflect.DeepEqual(again, s) {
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
	if kvm := (Spec{Accel: AccelAuto}).WithDefaults(Host{Accel: AccelKVM}); kvm.Accel != AccelKVM || kvm.CPU != host.BaselineCPU+",host-phys-bits=off" {
		t.Errorf("on KVM: accel %s, cpu %s", kvm.Accel, kvm.CPU)
	}
	if s.Accel != AccelTCG || s.CPU != host.BaselineCPU {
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

func FuzzParseSpec(f *testing.F) {
	f.Add([]byte(fullSpec))
	f.Add([]byte("name: a\ndisks: [{size: 1G}]\n"))
	f.Add([]byte("name: &x a\nuuid: *x\n---\n"))
	f.Add([]byte("protection: {interval_seconds: .nan}\nrestart: {backoff_seconds: -.inf}"))
	seeds, _ := filepath.Glob("testdata/*.yaml")
	for _, seed := range seeds {
		data, err := os.ReadFile(seed)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(data)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		s, err := ParseSpec(data)
		if err != nil {
			if !errors.Is(err, ErrBadSpec) {
				t.Errorf("not an ErrBadSpec: %v", err)
			}
			return
		}
		s = s.WithDefaults(testHost())
		if s.check(testHost()) != nil {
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
