package disk

import (
	"os"
	"path/filepath"
	"testing"
	"time"
)

// TestChangeStamp checks that the stamp changes after a write, even if the modification time is
// reset.
func TestChangeStamp(t *testing.T) {
	path := filepath.Join(t.TempDir(), "disk")
	if InodeChangeStamp(path) != "" {
		t.Error("a missing file has a stamp")
	}
	if err := os.WriteFile(path, []byte("some"), 0o600); err != nil {
		t.Fatal(err)
	}
	if now := InodeChangeStamp(path); now != "" {
		t.Errorf("a file that was changed just now has the stamp %q", now)
	}
	later := time.Now().Add(minStampAge + time.Minute)
	was, info := changeStampAt(path, later), stat(t, path)
	if was == "" || was != changeStampAt(path, later) {
		t.Errorf("the stamp of an unchanged file went from %q to %q", was, changeStampAt(path, later))
	}
	// Kernel timestamps are coarse, so retry until the clock has ticked.
	for began := time.Now(); changeStampAt(path, later) == was; {
		if time.Since(began) > minStampAge {
			t.Fatal("the stamp did not change after a write with the mtime restored")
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
