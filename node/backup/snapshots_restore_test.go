package backup

import (
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/vm"
)

// TestRestoredSpec checks that a restore reverts the hardware but not the name or the management
// settings.
func TestRestoredSpec(t *testing.T) {
	then := vm.Spec{Name: "old", UUID: "u", CPUs: 1, Memory: vm.GiB, Disks: []vm.Disk{{Name: "disk0"}}, Protection: vm.Protection{Level: vm.ProtectNone}}
	now := vm.Spec{
		Name: "new", UUID: "u", CPUs: 4, Memory: 2 * vm.GiB, Protection: vm.Protection{Level: vm.ProtectResume}, Restart: vm.Restart{Policy: vm.RestartAlways},
		Isolation: vm.OnLeaseExpiryKill, Recovery: vm.Recovery{Home: "a"}, Autostart: true, Standby: new(bool),
	}
	got := restoredSpec(now, then)
	if got.CPUs != 1 || got.Memory != vm.GiB || len(got.Disks) != 1 || got.UUID != "u" {
		t.Errorf("the hardware is %+v", got)
	}
	if got.Name != "new" || got.Protection != now.Protection || got.Restart != now.Restart || got.Isolation != vm.OnLeaseExpiryKill || got.Recovery.Home != "a" || !got.Autostart || got.Standby == nil {
		t.Errorf("the restore changed the management settings: %+v", got)
	}
}

// TestNotStartedError checks that the error says that the guest exists although it failed to start.
func TestNotStartedError(t *testing.T) {
	startErr := api.Errorf(api.Unsafe, "start till: no such bridge: br0").WithHint("Make it.")
	apiErr := api.AsError(notStartedError("till", startErr))
	if apiErr.Code != api.Unsafe || !strings.Contains(apiErr.Message, "till and its disks are in place") || !strings.Contains(apiErr.Message, "br0") || apiErr.Hint != "Make it. When that is fixed, start it: `vmctl vm start till`." {
		t.Errorf("%+v", apiErr)
	}
	if startErr.Hint != "Make it." {
		t.Error("the original error was modified")
	}
}
