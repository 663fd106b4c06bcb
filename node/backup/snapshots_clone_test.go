package backup

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/vm/disk"
)

// TestStaleTempDirsAreOnlyOwn checks that a starting agent leaves the user's files in the state directory alone.
func TestStaleTempDirsAreOnlyOwn(t *testing.T) {
	b := newFixture(t)
	usersDir, usersFile := filepath.Join(b.dir, "clone-disks"), filepath.Join(b.dir, "clone-1")
	b.must(os.Mkdir(usersDir, 0o700))
	b.must(os.WriteFile(usersFile, nil, 0o600))
	stays := map[string]bool{usersDir: true, usersFile: true}
	for _, prefix := range []string{clonePrefix, spoolPrefix} {
		dir, err := os.MkdirTemp(b.dir, prefix)
		b.must(err)
		stays[dir] = false
	}
	b.must(RemoveStaleTempDirs(b.dir))
	for path, want := range stays {
		if disk.IsMissing(path) == want {
			t.Errorf("%s exists: %t", path, !want)
		}
	}
}
