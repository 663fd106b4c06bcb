package specs

import (
	_ "embed"
	"errors"
	"reflect"
	"strings"
	"testing"

	"vmctl/vm/cloudinit"
)

// TestSpecTermsNameTypesOfSpec checks that the keys of specTerms follow a rename of a type or
// package, which the compiler cannot do for strings.
func TestSpecTermsNameTypesOfSpec(t *testing.T) {
	structs, types := map[string]bool{}, map[string]bool{}
	var visit func(reflect.Type)
	visit = func(typ reflect.Type) {
		if types[typ.String()] {
			return
		}
		types[typ.String()] = true
		switch typ.Kind() {
		case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
			visit(typ.Elem())
		case reflect.Struct:
			structs[typ.Name()] = true
			for i := range typ.NumField() {
				visit(typ.Field(i).Type)
			}
		}
	}
	visit(reflect.TypeFor[Spec]())
	for name := range specTerms.StructNames {
		if !structs[name] {
			t.Errorf("StructNames has the key %q, but no struct of that name is reachable from Spec", name)
		}
	}
	for name := range specTerms.ExpectedValueByType {
		if !types[name] {
			t.Errorf("Expected has the key %q, but no type of that name is reachable from Spec", name)
		}
	}
}

//go:embed testdata/full.yaml
var fullSpec string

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
		"a blank before it":    {" name: a\ncpus: 2\n", "line 2: the file continues after the end of the document"},
		"unknown recovery":     {"name: a\nrecovery: {befor: [x]}\n", `line 2: unknown field "befor" of recovery`},
		"bad size":             {"name: a\nmemory: 512MB\n", "line 2: size \"512MB\": unit MB is ambiguous"},
		"size of a list":       {"name: a\nmemory: [1]\n", "line 2: a size such as 512M is expected"},
		"wrong type":           {"name: a\ncpus: many\n", "line 2: cpus: \"many\" is not a whole number"},
		"a word for a mapping": {"name: a\nprotection: resume\n", "line 2: `resume`: a mapping (level: resume and so on) is expected here"},
		"a list for a guest":   {"[1, 2]", "line 1: a guest (name: NAME and so on) is expected here"},
		"twice":                {"name: a\nname: b\n", "already defined"},
		"two documents":        {"name: a\n---\nname: b\n", "second YAML document"},
		"empty":                {"", "empty"},
		"not YAML":             {"name: [", "line 1 or above: did not find expected node content"},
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
	s, err := ParseSpec([]byte(`{name: a, cpus: "2", memory: 67108864, autostart: on, rng: "no", ` +
		`protection: {interval_seconds: 250ms}, restart: {window_seconds: 7d, backoff_seconds: "2"}}`))
	off := false
	want := Spec{
		Name: "a", CPUs: 2, Memory: 64 * MiB, Autostart: true, RNG: &off, Protection: Protection{IntervalSeconds: 0.25},
		Restart: Restart{WindowSeconds: 7 * 86400, BackoffSeconds: 2},
	}
	if err != nil || !reflect.DeepEqual(s, want) {
		t.Errorf("%v\ngot  %+v\nwant %+v", err, s, want)
	}
}

// TestExplicitZeroIsRejected checks that a 0 which would silently select the default is rejected,
// in a spec and in a change, and that the error names the default.
func TestExplicitZeroIsRejected(t *testing.T) {
	for _, test := range []struct{ text, wantText string }{
		{"cpus: 0", "line 1: cpus: use more than 0; 1 is the default"},
		{"memory: 0", "memory: use more than 0; 512MiB is"},
		{"memory: 0M", "memory: use more than 0"},
		{"protection: {level: resume, interval_seconds: 0}", "protection interval_seconds: use more than 0; 0.5 is"},
		{"restart: {attempts: 0}", "restart attempts: use more than 0; 1000 is"},
		{"restart: {window_seconds: 0}", "restart window_seconds: use more than 0; 3600 is"},
		{"restart: {backoff_seconds: 0.0}", "restart backoff_seconds: use more than 0; 2 is"},
		{"restart: {silence_seconds: 0}", "restart silence_seconds (--hang-timeout): use more than 0; 120 is"},
		{"recovery: {attempts: 0}", "recovery attempts: use more than 0; 1000 is"},
		{"recovery:\n  backoff_seconds: 0", "line 2: recovery backoff_seconds: use more than 0; 5 is"},
		{"{\"recovery\": {\"settle_seconds\": -0}}", "recovery settle_seconds (--failback-delay): use more than 0; 60 is"},
		{"disks: [{size: 1G}, {image: /x, size: 0}]", "a disk's size: use more than 0"},
		{"{cpus: 0, recovery: {attempts: 0}}", "bad spec"}, // both problems are reported
		{"protection: {resync_rate: 0}", ""},               // 0 is meaningful for these fields
		{"recovery: {priority: 0}", ""},
		{"{cpus: 2, restart: {backoff_seconds: 0.5}}", ""},
		{"cpus:", ""}, // no value given
	} {
		_, parsed := ParseSpec([]byte(test.text))
		_, changed := PatchSpec(Spec{Name: "web", CPUs: 2}, []byte(test.text))
		for what, err := range map[string]error{"a spec": parsed, "a change": changed} {
			if (err == nil) != (test.wantText == "") || err != nil && (!errors.Is(err, ErrBadSpec) || !strings.Contains(err.Error(), test.wantText)) {
				t.Errorf("%s %q: %v, want %q", what, test.text, err, test.wantText)
			}
		}
	}
	var list *SpecError
	if _, err := ParseSpec([]byte("{cpus: 0, recovery: {attempts: 0}}")); !errors.As(err, &list) || len(list.Problems) != 2 {
		t.Errorf("%v", err)
	}
}

func TestPatchReplacesListsAndKeepsTheOriginal(t *testing.T) {
	original := func() Spec {
		return Spec{
			Name: "a", RNG: new(true), Labels: map[string]string{"lane": "1"}, Boot: []string{"cdrom", "root"},
			Disks: []Disk{{Name: "root", Size: GiB}, {Name: "data"}}, NICs: []NIC{{Bridge: "br0"}}, CDROMs: []Drive{{Image: "/a.iso"}},
			CloudInit: &cloudinit.CloudInit{User: "anna", DNS: []string{"10.0.0.1", "10.0.0.2"}},
		}
	}
	s := original()
	got, err := PatchSpec(s, []byte(`{rng: false, labels: {role: till}, boot: [root], disks: [{name: new}], nics: null, cloud_init: {dns: [10.0.0.3]}}`))
	want := Spec{
		Name: "a", RNG: new(false), Labels: map[string]string{"lane": "1", "role": "till"}, Boot: []string{"root"},
		Disks: []Disk{{Name: "new"}}, CDROMs: []Drive{{Image: "/a.iso"}},
		CloudInit: &cloudinit.CloudInit{User: "anna", DNS: []string{"10.0.0.3"}},
	}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Fatalf("%v\ngot  %+v\nwant %+v", err, got, want)
	}
	if got.CDROMs[0].Image = ""; !reflect.DeepEqual(s, original()) {
		t.Errorf("the original became %+v", s)
	}
}
