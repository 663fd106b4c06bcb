package doctor

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/vm/stoporder"
)

func TestStopOrder(t *testing.T) {
	link := filepath.Join(t.TempDir(), "link")
	if err := os.Symlink("/proc/sys", link); err != nil {
		t.Fatal(err)
	}
	got := CheckStopOrder(t.Context(), map[string]string{"local": "dir:/", "nas": "dir:" + link})
	if len(got) != 2 || got[0].Grade != GradeOK || !strings.Contains(got[0].Found, "the state directory") ||
		got[1].Grade != GradeWarning || !strings.Contains(got[1].Found, "pool nas (mounted at /proc") {
		t.Errorf("the root file system, and a mount that no agent holds: %+v", got)
	}
	if got := stopOrderFinding("pool nas", false, stoporder.ErrNoSystemd); !strings.Contains(got.Advice, "vmctl node shutdown") {
		t.Errorf("without systemd: %+v", got)
	}
}
