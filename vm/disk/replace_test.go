package disk

import (
	"os"
	"path/filepath"
	"testing"
)

// TestReplaceCanBeRepeated checks that Replace is idempotent, because an interrupted restore
// repeats its renames.
func TestReplaceCanBeRepeated(t *testing.T) {
	dir := t.TempDir()
	staged, path, link := filepath.Join(dir, "staged"), filepath.Join(dir, "disk"), filepath.Join(dir, "link")
	if err := os.Symlink("disk", link); err != nil {
		t.Fatal(err)
	}
	if err := Replace(staged, LinkTarget(link)); err == nil {
		t.Error("a disk counts as replaced although both files are missing")
	}
	if err := os.WriteFile(staged, []byte("new"), 0o600); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if err := Replace(staged, LinkTarget(link)); err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{path, link} {
			if data, err := os.ReadFile(name); string(data) != "new" {
				t.Fatalf("%s has %q, %v", name, data, err)
			}
		}
	}
}
