package vm

import (
	"os"
	"path/filepath"
	"testing"
	"time"
)

// TestInstalledQEMUIdentity checks that an upgrade changes QEMU's identity although its path stays
// the same.
func TestInstalledQEMUIdentity(t *testing.T) {
	program := filepath.Join(t.TempDir(), "qemu")
	installed := NewInstalledQEMU(program)
	if _, err := installed.DeviceStateCompatFingerprint(); err == nil {
		t.Error("a missing QEMU has a fingerprint")
	}
	put := func(path, content string) {
		t.Helper()
		if err := os.WriteFile(path, []byte(content), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	put(program, "one")
	first, err := installed.DeviceStateCompatFingerprint()
	again, errAgain := installed.DeviceStateCompatFingerprint()
	if err != nil || errAgain != nil || first != again || first == "" {
		t.Errorf("%q, %q, %v", first, again, err)
	}
	// Replace the file atomically, as package managers do.
	put(program+".new", "two")
	if err := os.Rename(program+".new", program); err != nil {
		t.Fatal(err)
	}
	second, err := installed.DeviceStateCompatFingerprint()
	if err != nil || second == first {
		t.Errorf("after an upgrade: %q, %v", second, err)
	}
	// Overwrite the file in place with content of the same size.
	put(program, "tri")
	if err := os.Chtimes(program, time.Time{}, time.Now().Add(time.Hour)); err != nil {
		t.Fatal(err)
	}
	if third, err := installed.DeviceStateCompatFingerprint(); err != nil || third == second {
		t.Errorf("after a change in place: %q, %v", third, err)
	}
}
