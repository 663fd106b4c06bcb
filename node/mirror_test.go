package node

import (
	"context"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/vm"
)

// recordingMonitor is a fake QMP monitor that records the arguments of each command.
type asked map[string]map[string]any

func (c asked) Execute(_ context.Context, command string, args, _ any) error {
	if args, ok := args.(map[string]any); ok {
		c[command] = args
	}
	return nil
}

// TestMirrorWaitsLongerThanALease checks that QEMU blocks a write for an absent agent until the
// guard has frozen the guest. If QEMU gave up earlier, the guest would continue with unreplicated
// writes.
func TestMirrorWaitsLongerThanALease(t *testing.T) {
	was := asked{}
	mirror := vm.Mirror{Numbers: []int{0}, Monitor: was, Target: "t", Export: "e", Disks: []string{"d"}}
	if err := mirror.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	seconds, _ := was["blockdev-add"]["reconnect-delay"].(int)
	if waits, freezes := time.Duration(seconds)*time.Second, ha.LongestLease+ha.DefaultTiming().Stop; waits < freezes+5*time.Second {
		t.Errorf("the mirror waits %v for the agent, the guard freezes the guest after %v", waits, freezes)
	}
	if was["blockdev-mirror"]["on-target-error"] != "stop" || was["blockdev-mirror"]["copy-mode"] != "write-blocking" {
		t.Errorf("the mirror job is %v", was["blockdev-mirror"])
	}
}
