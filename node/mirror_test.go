package node

import (
	"context"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/vm"
)

// recordingMonitor is a fake QMP monitor that records the arguments of each command.
type recordingMonitor map[string]map[string]any

func (c recordingMonitor) Execute(_ context.Context, command string, args, _ any) error {
	if args, ok := args.(map[string]any); ok {
		c[command] = args
	}
	return nil
}

// TestMirrorWaitsLongerThanALease checks that QEMU blocks a write for an absent agent until the
// guard has frozen the guest. If QEMU gave up earlier, the guest would continue with unreplicated
// writes.
func TestMirrorWaitsLongerThanALease(t *testing.T) {
	commands := recordingMonitor{}
	mirror := vm.DiskMirror{DiskSlotNumbers: []int{0}, Monitor: commands, TargetSocket: "t", NBDSocket: "e", Disks: []string{"d"}}
	if err := mirror.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	seconds, _ := commands["blockdev-add"]["reconnect-delay"].(int)
	if waits, freezes := time.Duration(seconds)*time.Second, ha.MaxLease+ha.DefaultLeaseTiming().MaxGuestStopTime; waits < freezes+5*time.Second {
		t.Errorf("the mirror waits %v for the agent, the guard freezes the guest after %v", waits, freezes)
	}
	if commands["blockdev-mirror"]["on-target-error"] != "stop" || commands["blockdev-mirror"]["copy-mode"] != "write-blocking" {
		t.Errorf("the mirror job is %v", commands["blockdev-mirror"])
	}
}
