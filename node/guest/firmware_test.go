package guest

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// TestFirmwareWritesAreSynced checks that every write is synced, also one that leaves the mtime unchanged.
func TestFirmwareWritesAreSynced(t *testing.T) {
	path, durable, syncs := filepath.Join(t.TempDir(), "firmware.raw"), []byte(nil), 0
	s := changeSyncer{sync: func(path string) (err error) {
		syncs++
		durable, err = os.ReadFile(path)
		return err
	}}
	for _, write := range []struct {
		content string
		mtime   int64
	}{{"a", 10}, {"b", 10}, {"c", 5}, {"c", 5}, {"c", 5}, {"c", 5}} {
		err := errors.Join(os.WriteFile(path, []byte(write.content), 0o600), os.Chtimes(path, time.Time{}, time.Unix(write.mtime, 0)), s.syncIfChanged(path))
		if err != nil || string(durable) != write.content {
			t.Fatalf("%q is durable, want %q: %v", durable, write.content, err)
		}
	}
	if syncs != 4 {
		t.Errorf("%d syncs, want 4", syncs)
	}
}
