package container

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// Code names of Debian releases.
const (
	Debian12 = "bookworm"
	Debian13 = "trixie"
)

// BuildRootFS returns the path of a Debian root file system with the given packages, without their
// recommended packages. It builds the file system with mmdebstrap, which takes a minute or two,
// unless cacheDir already has it.
func BuildRootFS(ctx context.Context, cacheDir, debianSuite string, packages ...string) (dir string, err error) {
	if err := os.MkdirAll(cacheDir, 0o755); err != nil {
		return "", fmt.Errorf("create the root file system cache: %w", err)
	}
	lock, err := os.OpenFile(filepath.Join(cacheDir, "lock"), os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return "", fmt.Errorf("open the lock file of the root file system cache: %w", err)
	}
	defer lock.Close()
	if err := unix.Flock(int(lock.Fd()), unix.LOCK_EX); err != nil {
		return "", fmt.Errorf("lock the root file system cache: %w", err)
	}
	sum := sha256.Sum256([]byte(debianSuite + " " + strings.Join(packages, ",")))
	tree := filepath.Join(cacheDir, hex.EncodeToString(sum[:8]))
	if _, err := os.Stat(tree); err == nil {
		return tree, nil
	}
	partial := tree + ".half"
	if err := os.RemoveAll(partial); err != nil {
		return "", fmt.Errorf("remove a partially built root file system: %w", err)
	}
	cmd := exec.CommandContext(ctx, "mmdebstrap", "--quiet", "--variant=minbase", "--aptopt=APT::Install-Recommends false",
		"--include="+strings.Join(packages, ","), debianSuite, partial)
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", errors.Join(fmt.Errorf("build the root file system with mmdebstrap: %w: %s", err, out), os.RemoveAll(partial))
	}
	return tree, os.Rename(partial, tree)
}
