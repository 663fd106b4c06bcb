package vm

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/specs"
)

func TestValidateChecksFiles(t *testing.T) {
	dir := t.TempDir()
	qcow2 := filepath.Join(dir, "disk.qcow2")
	raw := filepath.Join(dir, "disk.raw")
	for path, content := range map[string]string{qcow2: "QFI\xfb....", raw: "\x00\x00\x00\x00"} {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	tests := []struct {
		name   string
		change func(*specs.Spec)
		want   string // empty if accepted
	}{
		{"disk image missing", func(s *specs.Spec) { s.Disks[0].Image = "/nowhere" }, "no such file"},
		{"disk image is a directory", func(s *specs.Spec) { s.Disks[0].Image = dir }, "is not a file"},
		{"disk path", func(s *specs.Spec) { s.Disks[0] = specs.Disk{Name: "a", Path: raw, Format: "raw"} }, ""},
		{"qcow2 as raw", func(s *specs.Spec) { s.Disks[0] = specs.Disk{Name: "a", Path: qcow2, Format: "raw"} }, "not in format raw"},
		{"raw as qcow2", func(s *specs.Spec) { s.Disks[0] = specs.Disk{Name: "a", Path: raw, Format: "qcow2"} }, "not in format qcow2"},
		{"kernel missing", func(s *specs.Spec) { s.Kernel = "/nowhere" }, "kernel"},
	}
	for _, test := range tests {
		base := specs.Spec{Name: "web", UUID: testUUID, Disks: []specs.Disk{{Name: "root", Size: specs.GiB}}, NICs: []specs.NIC{{Type: "user"}}}
		s := base.WithDefaults(testHost())
		test.change(&s)
		err := Validate(s, testHost())
		switch {
		case test.want == "" && err != nil:
			t.Errorf("%s: refused: %v", test.name, err)
		case test.want != "" && (!errors.Is(err, specs.ErrBadSpec) || !strings.Contains(err.Error(), test.want)):
			t.Errorf("%s: got %v, want %q", test.name, err, test.want)
		}
	}
}

func TestValidateReportsAll(t *testing.T) {
	s := specs.Spec{Name: "a/b", Memory: 1, Kernel: "/nowhere"}.WithDefaults(testHost())
	var bad *specs.SpecError
	if err := Validate(s, testHost()); !errors.As(err, &bad) || len(bad.Problems) != 3 {
		t.Errorf("want three problems, got %v", err)
	}
}

func TestLayout(t *testing.T) {
	l := NewLayout("/var/lib/vmctl", "/run/vmctl", "/run/vmctl/ram", testUUID)
	if err := l.CheckSocketPathLength(); err != nil {
		t.Error(err)
	}
	if l.RAMPath() != "/run/vmctl/ram/"+testUUID+".ram" || l.AgentQMPSocket() != "/run/vmctl/g/1b4e28ba/qmp.sock" {
		t.Errorf("%+v", l)
	}
	deep := NewLayout("/s", "/"+strings.Repeat("d", 90), "/m", testUUID)
	if err := deep.CheckSocketPathLength(); err == nil {
		t.Error("a socket path over the limit was accepted")
	}
	d := specs.Disk{Name: "root", Format: specs.FormatQcow2}
	outside := specs.Disk{Name: "data", Format: specs.FormatQcow2, Path: "/srv/data.qcow2"}
	moved := l
	moved.Relocated = map[string]DiskFile{"root": {"/srv/fast/web-root.raw", "raw"}}
	for _, test := range []struct {
		got  DiskFile
		want DiskFile
	}{
		{moved.DiskFile(d, false), moved.Relocated["root"]},
		{moved.DiskFile(d, true), moved.Relocated["root"]},
		{moved.DiskFile(outside, false), DiskFile{"/srv/data.qcow2", "qcow2"}},
		{l.DiskFile(d, false), DiskFile{l.State + "/disks/root.qcow2", "qcow2"}},
		{l.DiskFile(d, true), DiskFile{l.State + "/disks/root.raw", "raw"}},
		{l.DiskFile(outside, false), DiskFile{"/srv/data.qcow2", "qcow2"}},
		{l.DiskFile(outside, true), DiskFile{l.State + "/disks/data.raw", "raw"}},
	} {
		if test.got != test.want {
			t.Errorf("got %v, want %v", test.got, test.want)
		}
	}
}

// TestSpecsAgreeWithHostPackages checks the rules that package specs repeats, because it cannot import their packages.
func TestSpecsAgreeWithHostPackages(t *testing.T) {
	if specs.OnLeaseExpiryFreeze != guard.FreezeOnLeaseExpiry || specs.OnLeaseExpiryKill != guard.KillOnLeaseExpiry {
		t.Error("the guard does not know the values of a spec's isolation")
	}
	for _, path := range []string{"/dev/sdb", "/dev/disk/by-id/x", "/dev/shm/x", "/devices/x", "/srv/x"} {
		format := specs.Spec{Disks: []specs.Disk{{Path: path}}}.WithDefaults(Host{}).Disks[0].Format
		if (format == specs.FormatRaw) != disk.IsHostDevice(path) {
			t.Errorf("%s gets the format %q", path, format)
		}
	}
}
