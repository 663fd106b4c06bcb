package releasetest

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"embed"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/store"
)

//go:embed testdata/*.tar.gz
var archives embed.FS

// Release is the number of a release whose data is recorded.
type Release string

// The recorded releases.
const (
	V010 Release = "0.1.0"
	V020 Release = "0.2.0"
	V030 Release = "0.3.0"
	V040 Release = "0.4.0"
	V050 Release = "0.5.0"
)

var releases = []Release{V010, V020, V030, V040, V050}

// ForEach runs a subtest for each recorded release.
func ForEach(t *testing.T, test func(t *testing.T, release Release)) {
	t.Helper()
	Between(t, V010, releases[len(releases)-1], test)
}

// Since runs a subtest for first and each later release.
func Since(t *testing.T, first Release, test func(t *testing.T, release Release)) {
	t.Helper()
	Between(t, first, releases[len(releases)-1], test)
}

// Between runs a subtest for each release from first to last.
func Between(t *testing.T, first, last Release, test func(t *testing.T, release Release)) {
	t.Helper()
	for _, release := range releases[slices.Index(releases, first) : slices.Index(releases, last)+1] {
		t.Run(string(release), func(t *testing.T) { test(t, release) })
	}
}

// IsSince reports whether r is first or a later release.
func (r Release) IsSince(first Release) bool {
	return slices.Index(releases, r) >= slices.Index(releases, first)
}

// Nodes returns the hosts that have a file vmctl.db.
func (r Release) Nodes() []string {
	switch {
	case r.IsSince(V040):
		return []string{"a", "b", "hq"}
	case r == V030:
		return []string{"a", "b", "x", "y", "z"}
	}
	return []string{"a", "b"}
}

// GuestDir returns a new copy of a guest's directory on a host. Its last element is the guest's UUID.
func (r Release) GuestDir(t testing.TB, host, guest string) string {
	t.Helper()
	return r.Path(t, host+"/guests/"+r.Shown(t, "uuid-"+guest))
}

// Path returns a new copy of a file or directory of the release, such as hq/dr.
func (r Release) Path(t testing.TB, name string) string {
	t.Helper()
	dir := t.TempDir()
	archive, err := archives.ReadFile("testdata/" + string(r) + ".tar.gz")
	must(t, err)
	unzipped, err := gzip.NewReader(bytes.NewReader(archive))
	must(t, err)

	files := tar.NewReader(unzipped)
	for {
		header, err := files.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		must(t, err)
		isFile := header.Typeflag == tar.TypeReg || header.Typeflag == tar.TypeGNUSparse
		if !isFile || !strings.HasPrefix(header.Name, name) {
			continue
		}

		content, err := io.ReadAll(files)
		must(t, err)
		path := filepath.Join(dir, header.Name)
		must(t, os.MkdirAll(filepath.Dir(path), 0o700))
		must(t, os.WriteFile(path, content, 0o600))
	}

	path := filepath.Join(dir, name)
	_, err = os.Stat(path)
	must(t, err)
	return path
}

// Open opens a new copy of a database of the release, such as a/vmctl.db, until the test ends.
func (r Release) Open(t testing.TB, name string, options store.Options) *store.DB {
	t.Helper()
	db, err := store.Open(r.Path(t, name), options)
	must(t, err)
	t.Cleanup(func() { must(t, db.Close()) })
	return db
}

// Shown returns what the release has printed but not stored, such as a token.
func (r Release) Shown(t testing.TB, name string) string {
	t.Helper()
	text, err := os.ReadFile(r.Path(t, "shown/"+name))
	must(t, err)
	return strings.TrimSpace(string(text))
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("read the data of the release: %v", err)
	}
}
