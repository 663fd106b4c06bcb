package vm

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/vm/specs"
)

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
