//go:build long

package e2e

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/packaging/lab"
)

// TestDryRunChecksCompatibility checks that a migration dry run reports a peer QEMU that cannot
// load the guest's state, even for an unprotected guest.
func TestDryRunChecksCompatibility(t *testing.T) {
	b := disposableTestbed(t, &labKind{prepare: prepareFaults, flags: []string{"--protection", "none"}})
	b.must(b.B.SetIncompatibleQEMU(true))
	for _, incompatible := range []bool{true, false} {
		if !incompatible { // replacing the peer's QEMU must trigger a new compatibility check
			b.must(b.B.InstallScript("qemu-system-x86_64", fmt.Sprintf("exec %s \"$@\"\n", b.B.DefaultQEMUPath())))
		}
		for _, mode := range []string{"precopy", "postcopy"} {
			out, err := b.A.RunVmctl(t.Context(), "migrate", lab.GuestName, "--dry-run", "--mode", mode)
			if refused := err != nil && strings.Contains(err.Error(), "the peer cannot load its state"); refused != incompatible || !incompatible && !strings.Contains(out, "can be migrated to node b") {
				t.Errorf("%s, another QEMU: %t: %s, %v", mode, incompatible, out, err)
			}
		}
	}
	if events, err := b.A.RunVmctl(t.Context(), "events", "--vm", lab.GuestName); err != nil || !strings.Contains(events, "state-tried") {
		t.Errorf("no compatibility check was recorded: %s, %v", events, err)
	}
}
