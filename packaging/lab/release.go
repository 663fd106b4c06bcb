package lab

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
)

// ReleaseCommit is the commit of a released version. Later versions must open its stored data and
// interoperate with it as a peer.
type ReleaseCommit string

// The released versions, oldest first.
const (
	FirstRelease  ReleaseCommit = "a99b0c0"
	SecondRelease ReleaseCommit = "74ae0454"
	ThirdRelease  ReleaseCommit = "00eeec51"
	FourthRelease ReleaseCommit = "28c364a8"
	FifthRelease  ReleaseCommit = "5e4c273a"
)

// LatestRelease is the release from which users upgrade to the current version. A test that needs a fault of a
// release, or its lack of a feature, names that release instead.
const LatestRelease = FifthRelease

// Version returns the version number of the release, or "" if the commit is not a release.
func (r ReleaseCommit) Version() string {
	return map[ReleaseCommit]string{
		FirstRelease:  "0.1.0",
		SecondRelease: "0.2.0",
		ThirdRelease:  "0.3.0",
		FourthRelease: "0.4.0",
		FifthRelease:  "0.5.0",
	}[r]
}

// BuildVmctl builds the release's vmctl from the Git history in repoRoot, and caches it there.
func (r ReleaseCommit) BuildVmctl(ctx context.Context, repoRoot string) (path string, err error) {
	// The files VERSION of 0.4.0 and 0.5.0 name the release before, for which an upgrade plan would take them. The earlier
	// releases lack this variable, so the linker ignores it.
	ldflags := "-s -w -X vmctl/node/version.override=" + r.Version()
	return r.build(ctx, repoRoot, "vmctl", `CGO_ENABLED=0 go build -trimpath -ldflags '`+ldflags+`' -o "$4" .`)
}

// BuildDeb builds the release's Debian package.
func (r ReleaseCommit) BuildDeb(ctx context.Context, repoRoot string) (path string, err error) {
	flags := "-out out -version " + r.Version()
	if r != FirstRelease && r != SecondRelease {
		flags += " -witness ''" // which would be compiled for several architectures
	}
	return r.build(ctx, repoRoot, "vmctl.deb", `ln -s "$1/.cache" .cache && go run ./packaging/package/build `+flags+` &&
		cp out/vmctl_`+r.Version()+`_amd64.deb "$4"`)
}

// ReadSourceFile returns a file of the release's sources.
func (r ReleaseCommit) ReadSourceFile(ctx context.Context, repoRoot, path string) ([]byte, error) {
	out, err := exec.CommandContext(ctx, "git", "-C", repoRoot, "show", string(r)+":"+path).Output()
	if err != nil {
		return nil, fmt.Errorf("read %s of release %s: %w; %s", path, r, err, needsHistory)
	}
	return out, nil
}

const needsHistory = "the tests need a clone with its history (git fetch --unshallow)"

// build runs script in a copy of the release's sources, unless the result is cached. The script
// must write the file $4.
func (r ReleaseCommit) build(ctx context.Context, root, name, script string) (string, error) {
	root, err := filepath.Abs(root)
	if err != nil {
		return "", err
	}
	path := filepath.Join(root, ".cache", "released", fmt.Sprintf("%s-%.4x", r, sha256.Sum256([]byte(script))), name)
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return path, err
	}
	if err := exec.CommandContext(ctx, "git", "-C", root, "cat-file", "-e", string(r)+"^{commit}").Run(); err != nil {
		return "", fmt.Errorf("build release %s: %w; %s", r, err, needsHistory)
	}
	dir, err := os.MkdirTemp("", "vmctl-released-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(dir)
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return "", err
	}
	// Several test binaries may build at once, so each writes its own file and renames it into
	// place.
	partial := fmt.Sprintf("%s.%d", path, os.Getpid())
	script = `git -C "$1" archive "$2" | tar -x -C "$3" && cd "$3" && ` + script
	cmd := exec.CommandContext(ctx, "bash", "-o", "pipefail", "-c", script, "build", root, string(r), dir, partial)
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build release %s: %w: %s", r, err, out)
	}
	return path, os.Rename(partial, path)
}
