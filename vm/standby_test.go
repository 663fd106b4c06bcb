package vm

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/vm/guard"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// TestDisconnectedLinkState checks that a standby's tap is already active on its bridge while QEMU
// waits. With post-copy the link must be down instead, because QEMU loads the devices before the
// switchover and would announce the guest too early.
func TestDisconnectedLinkState(t *testing.T) {
	for isPostcopy, want := range map[bool]network.TapLinkState{false: network.LinkUpDroppingFrames, true: network.LinkDown} {
		p, n := testPlatform()
		p.LaunchGuard = func(context.Context, guard.LaunchConfig) (Guard, error) { return nil, errors.New("enough") }
		r := testRequest(t, func(s *specs.Spec) { s.NICs = []specs.NIC{{Bridge: "br0"}} })
		if err := os.MkdirAll(filepath.Dir(r.Layout.RAMPath()), 0o700); err != nil {
			t.Fatal(err)
		}
		putRAM(t, r.Layout, r.Spec.Memory)
		r.Options = StartOptions{Incoming: true, NICsDisconnected: true, Postcopy: isPostcopy}
		if _, err := Start(t.Context(), p, r); err == nil || !strings.Contains(err.Error(), "enough") {
			t.Fatal(err)
		}
		if got, set := n.links[r.Spec.TapName(0)]; !set || got != want {
			t.Errorf("post-copy %v: the link is %v, set %v; want %v", isPostcopy, got, set, want)
		}
	}
}
