package vm

import (
	"os"
	"path/filepath"
	"testing"
)

func TestLibTPMSRelease(t *testing.T) {
	for target, want := range map[string]int{"libtpms.so.0.9.2": 9, "/usr/lib64/libtpms.so.0.10.1": 10, "other.so": 0} {
		link := filepath.Join(t.TempDir(), "libtpms.so.0")
		err := os.Symlink(target, link)
		if err != nil {
			t.Fatal(err)
		}

		got := libTPMSRelease([]string{link + ".missing", link})
		if got != want {
			t.Errorf("%s is release %d, want %d", target, got, want)
		}
	}
}
