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

// ReleaseCommit is the commit of a released version.
type ReleaseCommit string

// LatestRelease is the release from which users upgrade, and the only one that the current version accepts as a peer. The
// data of all releases is in store/releasetest.
const LatestRelease ReleaseCommit = "5e4c273a"

// latestVersion is the number of LatestRelease.
const latestVersion = "0.5.0"

// BuildVmctl builds the release's vmctl from the Git history in repoRoot, and caches it there.
func (r ReleaseCommit) BuildVmctl(ctx context.Context, repoRoot string) (path string, err error) {
	// The release's file VERSION names the release before, for which an upgrade plan would take it.
	ldflags := "-s -w -X vmctl/node/version.override=" + latestVersion
	return r.build(ctx, repoRoot, "vmctl", `CGO_ENABLED=0 go build -trimpath -ldflags '`+ldflags+`' -o "$4" .`)
}

// BuildDeb builds the release's Debian package.
func (r ReleaseCommit) BuildDeb(ctx context.Context, repoRoot string) (path string, err error) {
	flags := "-out out -version " + latestVersion + " -witness ''" // the witness would be compiled for several architectures
	return r.build(ctx, repoRoot, "vmctl.deb", `ln -s "$1/.cache" .cache && go run ./packaging/package/build `+flags+` &&
		cp out/vmctl_`+latestVersion+`_amd64.deb "$4"`)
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
