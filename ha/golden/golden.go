package golden

import (
	"flag"
	"os"
	"path/filepath"
	"testing"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// Updating reports whether -update is set, for tests that store their expectations in their own
// format.
func Updating() bool { return *update }

// Compare fails the test if got differs from the file name in testdata. With -update it rewrites
// the file instead.
func Compare(t testing.TB, name, got string) {
	t.Helper()
	file := filepath.Join("testdata", name)
	if *update {
		Write(t, file, got)
		return
	}
	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatalf("read the golden file (create it with -update): %v", err)
	}
	if got != string(want) {
		t.Errorf("output differs from %s (review it, then rewrite the file with -update):\n%s", file, got)
	}
}

// Write writes a file, creating its parent directories.
func Write(t testing.TB, file, content string) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(file, []byte(content), 0o644); err != nil {
		t.Fatal(err)
	}
}
