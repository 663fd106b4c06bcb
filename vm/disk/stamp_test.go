package disk

import (
	"os"
	"path/filepath"
	"testing"
	"time"
)

// TestChangeStamp checks that the stamp changes after a write, even if the modification time is
// reset.
func TestStamp(t *testing.T) {
	path := filepath.Join(t.TempDir(), "disk")
	if Stamp(path) != "" {
		t.Error("a file that is not there has a stamp")
	}
	if err := os.WriteFile(path, []byte("some"), 0o600); err != nil {
		t.Fatal(err)
	}
	if now := Stamp(path); now != "" {
		t.Errorf("a file that was changed just now has the stamp %q", now)
	}
	later := time.Now().Add(settled + time.Minute)
	was, info := stamp(path, later), stat(t, path)
	if was == "" || was != stamp(path, later) {
		t.Errorf("the stamp of a file that nobody changes is %q, then %q", was, stamp(path, later))
	}
	// Kernel timestamps are coarse, so retry until the clock has ticked.
	for began := time.Now(); stamp(path, later) == was; {
		if time.Since(began) > settled {
			t.Fatal("a file that was written, and its time set back, has the stamp that it had")
		}
		if err := os.WriteFile(path, []byte("more"), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := os.Chtimes(path, time.Time{}, info.ModTime()); err != nil {
			t.Fatal(err)
		}
	}
}

func stat(t *testing.T, path string) os.FileInfo {
	t.Helper()
	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	return info
}
