package vm

import (
	"errors"
	"net"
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

// TestCheckPrerequisites checks that all missing prerequisites are reported in one error.
func TestCheckPrerequisites(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	port := taken.Addr().String()
	spec := specs.Spec{Name: "web", NICs: []specs.NIC{{Type: specs.NICBridge, Bridge: "br9"}, {Type: specs.NICUser, Forward: []string{"tcp:" + port + ":80"}}}}
	missing := errors.New("no such bridge: br9")
	platform := Platform{Network: &fakeNetwork{bridge: missing}}
	checkErr := platform.CheckPrerequisites(spec)
	if !errors.Is(checkErr, ErrMissingPrerequisite) || !errors.Is(checkErr, missing) || !strings.Contains(checkErr.Error(), port) {
		t.Errorf("%v", checkErr)
	}
	if err := taken.Close(); err != nil {
		t.Fatal(err)
	}
	if err := (Platform{Network: &fakeNetwork{}}).CheckPrerequisites(spec); err != nil {
		t.Errorf("a host with all prerequisites: %v", err)
	}
}

// TestKVMPrerequisite checks that KVM may become available later, and that only KVM guests need it.
func TestKVMPrerequisite(t *testing.T) {
	platform := Platform{KVMDevicePath: filepath.Join(t.TempDir(), "kvm")}
	if err := platform.CheckPrerequisites(specs.Spec{Accel: specs.AccelKVM}); !errors.Is(err, ErrMissingPrerequisite) || !errors.Is(err, os.ErrNotExist) {
		t.Errorf("missing KVM device: %v", err)
	}
	if err := platform.CheckPrerequisites(specs.Spec{Accel: specs.AccelTCG}); err != nil {
		t.Errorf("a TCG guest without a KVM device: %v", err)
	}
	if err := os.WriteFile(platform.KVMDevicePath, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := platform.CheckPrerequisites(specs.Spec{Accel: specs.AccelKVM}); err != nil {
		t.Errorf("after the KVM device appeared: %v", err)
	}
}
