//go:build long

package disks

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/node/guest"
	"vmctl/node/state/statetest"
)

// A locked file seems to be missing, and a missing one is replaced without being kept.
func TestLockedUserFileIsNotReplaced(t *testing.T) {
	dir := t.TempDir()
	statetest.LockDir(t, dir)
	g := &guest.Guest{Guest: statetest.NewGuest(t, "a").Guest}
	err := new(Mover).checkReplaceable(g, dir+"/own.raw")
	if !strings.Contains(fmt.Sprint(err), "is locked") {
		t.Errorf("got %v", err)
	}
}
