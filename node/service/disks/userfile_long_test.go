//go:build long

package disks

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/node/state/statetest"
)

// A locked file seems to be missing, and a missing one is replaced without being kept.
func TestLockedUserFileIsNotReplaced(t *testing.T) {
	dir := t.TempDir()
	statetest.LockDir(t, dir)
	if err := new(Mover).checkReplaceable(nil, dir+"/own.raw"); !strings.Contains(fmt.Sprint(err), "is locked") {
		t.Errorf("got %v", err)
	}
}
