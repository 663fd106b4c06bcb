//go:build long

package e2e

import (
	"path/filepath"
	"strings"
	"testing"

	"vmctl/packaging/lab"
)

// TestBalanceWithOldPeer checks that no guest is rebalanced while the peer runs vmctl's first
// release. After its upgrade, the peer must know the balancing settings and which guests are pinned
// to a node.
func TestBalanceWithOldPeer(t *testing.T) {
	root, _ := filepath.Abs("../..")
	old, err := lab.FirstRelease.BuildVmctl(t.Context(), root)
	if err != nil {
		t.Fatal(err)
	}
	b := disposableTestbed(t, &labKind{flags: []string{"--protection", "resume", "--pinned"}, prepare: func(l *lab.Lab) error { l.B.SetAgentBinary(old); return nil }})
	b.cli(b.A, "balance --auto on")
	b.waitForAdvice(b.A, "", "runs an older vmctl")
	b.cli(b.A, "balance service set web "+serviceAddr+"/24 --bridge br0 --port 80 --to "+lab.GuestAddr)
	b.waitForEvenSpread(lab.GuestAddr)
	b.waitSynced(b.A)
	b.upgrade(b.B)
	b.waitForVIPHolder(b.B)
	b.waitSynced(b.A)
	b.expectResumed(b.B, b.powerCut(b.A))
	if advice := b.waitForAdvice(b.B, "", "does not answer"); !advice.Auto {
		t.Error("automatic migrations are off on the upgraded node")
	}
	if shown := b.cli(b.B, "vm show "+lab.GuestName); !strings.Contains(shown, "pinned: true") {
		t.Error("the pin is lost:", shown)
	}
}
