package service

import (
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/vm"
)

func TestFTWithVhostIsRefusedWithoutEBPF(t *testing.T) {
	runtime.LockOSThread() // never unlocked, so the thread ends with the test
	var none [2]unix.CapUserData
	if err := unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &none[0]); err != nil {
		t.Fatal(err)
	}
	spec := vm.Spec{Name: "till", Vhost: new(true), NICs: []vm.NIC{{Type: vm.NICBridge}}, Protection: vm.Protection{Level: vm.ProtectFT}}
	var c GuestCommands
	if err := c.checkCanDivert("change", spec); err == nil || !strings.Contains(err.Error(), "cannot buffer the output of a NIC with vhost-net") {
		t.Errorf("a host that may not load eBPF programs answers: %v", err)
	}
	spec.Protection.Level = vm.ProtectResume
	if err := c.checkCanDivert("change", spec); err != nil {
		t.Errorf("a guest without ft is refused: %v", err)
	}
}
