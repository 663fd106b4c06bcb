package vm

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestCheckPrerequisites checks that all missing prerequisites are reported in one error.
func TestLacks(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	port := taken.Addr().String()
	spec := Spec{Name: "web", NICs: []NIC{{Type: NICBridge, Bridge: "br9"}, {Type: NICUser, Forward: []string{"tcp:" + port + ":80"}}}}
	missing := errors.New("no such bridge: br9")
	platform := Platform{Network: &fakeNetwork{bridge: missing}}
	lacks := platform.Lacks(spec)
	if !errors.Is(lacks, ErrLacks) || !errors.Is(lacks, missing) || !strings.Contains(lacks.Error(), port) {
		t.Errorf("%v", lacks)
	}
	if err := taken.Close(); err != nil {
		t.Fatal(err)
	}
	if err := (Platform{Network: &fakeNetwork{}}).Lacks(spec); err != nil {
		t.Errorf("a host that has all: %v", err)
	}
}

// TestKVMPrerequisite checks that KVM may become available later, and that only KVM guests need it.
func TestLacksKVM(t *testing.T) {
	platform := Platform{KVM: filepath.Join(t.TempDir(), "kvm")}
	if err := platform.Lacks(Spec{Accel: AccelKVM}); !errors.Is(err, ErrLacks) || !errors.Is(err, os.ErrNotExist) {
		t.Errorf("no device yet: %v", err)
	}
	if err := platform.Lacks(Spec{Accel: AccelTCG}); err != nil {
		t.Errorf("a guest that needs none: %v", err)
	}
	if err := os.WriteFile(platform.KVM, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := platform.Lacks(Spec{Accel: AccelKVM}); err != nil {
		t.Errorf("it has come: %v", err)
	}
}
