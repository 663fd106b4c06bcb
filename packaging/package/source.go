package packages

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"vmctl/node/version"
)

// FindModuleRoot returns the root of the Go module that contains the working directory.
func FindModuleRoot() (string, error) {
	dir, err := os.Getwd()
	for ; err == nil; dir = filepath.Dir(dir) {
		if _, statErr := os.Stat(filepath.Join(dir, "go.mod")); statErr == nil {
			return dir, nil
		}
		if dir == filepath.Dir(dir) {
			err = errors.New("no go.mod here or above: run this inside the sources")
		}
	}
	return "", fmt.Errorf("find the sources: %w", err)
}

// sourceDate returns the timestamp for the packages: SOURCE_DATE_EPOCH if it is set, otherwise the
// time of the last commit. Without git it returns 1980-01-01, the earliest date that every archive
// format supports.
func sourceDate(ctx context.Context, root string) (time.Time, error) {
	text := os.Getenv("SOURCE_DATE_EPOCH")
	if text == "" {
		out, err := commandOutput(ctx, root, "git", "log", "-1", "--format=%ct")
		if err != nil {
			return time.Date(1980, 1, 1, 0, 0, 0, 0, time.UTC), nil
		}
		text = out
	}
	seconds, err := strconv.ParseInt(text, 10, 64)
	if err != nil || seconds < 0 {
		return time.Time{}, fmt.Errorf("SOURCE_DATE_EPOCH %q is not seconds since 1970", text)
	}
	return time.Unix(seconds, 0).UTC(), nil
}

// sourceVersion returns the version of the sources in root, as package version defines it.
func sourceVersion(ctx context.Context, root string) (string, error) {
	file, err := os.ReadFile(filepath.Join(root, "node", "version", "VERSION"))
	if err != nil {
		return "", fmt.Errorf("read the version: %w", err)
	}
	head, err := commandOutput(ctx, root, "git", "log", "-1", "--no-show-signature", "--format=%H %ct")
	if err != nil { // an archive of the sources
		return version.Of(string(file), version.Commit{}), nil
	}
	var hash string
	var seconds int64
	if _, err := fmt.Sscan(head, &hash, &seconds); err != nil {
		return "", fmt.Errorf("read the commit from %q: %w", head, err)
	}
	changes, err := commandOutput(ctx, root, "git", "status", "--porcelain", "--untracked-files=no")
	if err != nil {
		return "", fmt.Errorf("look for uncommitted changes: %w", err)
	}
	return version.Of(string(file), version.Commit{Hash: hash, Time: time.Unix(seconds, 0), Dirty: changes != ""}), nil
}

// commandOutput runs a program in dir and returns its trimmed standard output. An error includes
// the program's standard error.
func commandOutput(ctx context.Context, dir, program string, args ...string) (string, error) {
	var out, stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = dir, &out, &stderr
	if err := cmd.Run(); err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", program, strings.Join(args, " "), err, strings.TrimSpace(stderr.String()))
	}
	return strings.TrimSpace(out.String()), nil
}
