package golden

import (
	"flag"
	"os"
	"path/filepath"
	"testing"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// IsUpdateFlagSet reports whether -update is set, for tests that store their expectations in their
// own format.
func IsUpdateFlagSet() bool { return *update }

// Compare fails the test if got differs from the contents of testdata/<goldenFile>. With -update it
// rewrites the file instead.
func Compare(t testing.TB, goldenFile, got string) {
	t.Helper()
	file := filepath.Join("testdata", goldenFile)
	if *update {
		WriteFile(t, file, got)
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

// WriteFile writes a file, creating its parent directories.
func WriteFile(t testing.TB, path, content string) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(content), 0o644); err != nil {
		t.Fatal(err)
	}
}
