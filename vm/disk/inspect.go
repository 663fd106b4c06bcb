package disk

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// Info is the metadata of an image file, as reported by qemu-img info.
type Info struct {
	Format       string // as probed
	VirtualSize  int64  // bytes the guest sees
	ActualSize   int64  // bytes on the host's file system
	Backing      string // full path of the backing file; empty if none
	DataFile     string // external data file of a qcow2
	Dirty        bool   // was not closed cleanly
	Corrupt      bool   // QEMU marked it as corrupt
	Encrypted    bool
	HasSnapshots bool // internal ones
}

// Info probes the format of an image and returns its metadata. It also works while a guest has the
// image open.
func (t QEMUImg) Info(ctx context.Context, path string) (Info, error) {
	return t.InfoWithFormat(ctx, path, "")
}

// InfoWithFormat is like Info but does not probe. Use it for guest disks, because a guest may have
// written something that looks like another format's header.
func (t QEMUImg) InfoWithFormat(ctx context.Context, path, format string) (Info, error) {
	args := []string{"info", "-U", "--output=json", qemuName(path)}
	if format != "" {
		args = append(args, "-f", format)
	}
	output, _, err := t.run(ctx, []diskUse{{path: path, format: format, headerOnly: true}}, args...)
	if err != nil && ctx.Err() == nil && isTruncatedError(err) {
		first, _, _ := strings.Cut(err.Error(), "\n")
		return Info{}, fmt.Errorf("inspect %s: %w (%s)", path, errIncomplete, first)
	}
	if err != nil {
		return Info{}, fmt.Errorf("inspect %s: %w", path, err)
	}
	info, err := parseInfo(output)
	if err != nil {
		return Info{}, fmt.Errorf("inspect %s: %w", path, err)
	}
	if IsDevice(path) {
		info.ActualSize, _ = AllocatedBytes(path) // QEMU reports 0
	}
	if info.Backing != "" && !filepath.IsAbs(info.Backing) {
		info.Backing = filepath.Join(filepath.Dir(path), info.Backing)
	}
	return info, nil
}

// exitCheckLeaks is the exit code of `qemu-img check` for an image that only wastes space.
const exitCheckLeaks = 3

// ErrDamaged means that an image has lost data.
var ErrDamaged = errors.New("the image is damaged")

// CheckQcow2 returns ErrDamaged if a qcow2 image of the given virtual size is damaged or truncated. Any other error leaves
// that open: while a program allocates clusters, an intact image can appear damaged too.
func (t QEMUImg) CheckQcow2(ctx context.Context, path string, size int64) error {
	ctx, cancel := scanContext(ctx, size)
	defer cancel()
	_, code, err := t.run(ctx, []diskUse{reads(path, "qcow2")}, "check", "-U", "-f", "qcow2", qemuName(path))
	if code > 0 && hasOnlyRefcountErrors(err) {
		if info, err := t.InfoWithFormat(ctx, path, "qcow2"); err == nil && info.Dirty && !info.Corrupt {
			return nil // with lazy_refcounts, QEMU rebuilds them when it opens the image
		}
	}
	if code > 0 && code != exitCheckLeaks { // only now take the lock, which keeps the user's tools out
		_, code, err = t.run(ctx, []diskUse{reads(path, "qcow2")}, "check", "-f", "qcow2", qemuName(path))
	}
	if err == nil || code == exitCheckLeaks {
		return nil
	}
	first, _, _ := strings.Cut(err.Error(), "\n")
	if code > 0 {
		return fmt.Errorf("%w: check %s: %s", ErrDamaged, path, first)
	}
	return fmt.Errorf("check %s: %s", path, first)
}

var refcountError = regexp.MustCompile(`(ERROR|Leaked) (cluster \d+|OFLAG_COPIED .*) refcount=\d+`)

func hasOnlyRefcountErrors(checkErr error) bool {
	for line := range strings.Lines(checkErr.Error()) {
		if !refcountError.MatchString(line) {
			return false
		}
	}
	return true
}

func parseInfo(output []byte) (Info, error) {
	var raw struct {
		Format      string     `json:"format"`
		VirtualSize int64      `json:"virtual-size"`
		ActualSize  int64      `json:"actual-size"`
		Backing     string     `json:"backing-filename"`
		FullBacking string     `json:"full-backing-filename"`
		Dirty       bool       `json:"dirty-flag"`
		Encrypted   bool       `json:"encrypted"`
		Snapshots   []struct{} `json:"snapshots"`
		Specific    struct {
			Data struct {
				Corrupt  bool   `json:"corrupt"`
				DataFile string `json:"data-file"`
			} `json:"data"`
		} `json:"format-specific"`
	}
	if err := json.Unmarshal(output, &raw); err != nil {
		return Info{}, fmt.Errorf("unexpected output from qemu-img info: %w", err)
	}
	backing := raw.FullBacking
	if backing == "" {
		backing = raw.Backing
	}
	info := Info{
		Format: raw.Format, VirtualSize: raw.VirtualSize, ActualSize: raw.ActualSize, Backing: backing, HasSnapshots: len(raw.Snapshots) > 0,
		DataFile: raw.Specific.Data.DataFile, Dirty: raw.Dirty, Corrupt: raw.Specific.Data.Corrupt, Encrypted: raw.Encrypted,
	}
	return info, nil
}

// Grow enlarges a disk and syncs it. With preallocate, the added space is allocated now. Growing to
// the current size does nothing. The disk of a running guest is refused, because only its QEMU may
// resize it.
func (t QEMUImg) Grow(ctx context.Context, path, format string, size int64, preallocate bool) error {
	if err := checkFormat(format); err != nil {
		return fmt.Errorf("grow %s: %w", path, err)
	}
	info, err := t.InfoWithFormat(ctx, path, format)
	if err != nil {
		return fmt.Errorf("grow disk: %w", err)
	}
	switch {
	case size < info.VirtualSize:
		return fmt.Errorf("grow %s: %w: it has %d bytes, %d were asked for", path, ErrShrink, info.VirtualSize, size)
	case size%512 != 0:
		return fmt.Errorf("grow %s: size %d is not a multiple of 512", path, size)
	case size == info.VirtualSize:
		return nil
	}
	if err := t.grow(ctx, writes(path, format), format, size, preallocate); err != nil {
		return fmt.Errorf("grow %s: %w", path, err)
	}
	return Sync(path)
}

func (t QEMUImg) grow(ctx context.Context, use diskUse, format string, size int64, preallocate bool) error {
	path := use.path
	if store := storeOf(path); store != nil {
		return store.grow(ctx, path, size)
	}
	args := []string{"resize", "-q", "-f", format}
	if preallocate {
		args = append(args, "--preallocation=falloc")
	}
	_, _, err := t.run(ctx, []diskUse{use}, append(args, path, strconv.FormatInt(size, 10))...)
	return err
}

// FindSameFile returns the entry of candidates that is the same file as path, following symlinks
// and hard links, or "" if there is none. A guest must not start if one of its disks is also
// another guest's disk.
func FindSameFile(path string, candidates []string) (string, error) {
	pathInfo, err := os.Stat(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return "", fmt.Errorf("compare disks: %w", err)
	}
	for _, other := range candidates {
		if filepath.Clean(other) == filepath.Clean(path) {
			return other, nil
		}
		if pathInfo == nil {
			continue
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		otherInfo, err := WithinDeadline(ctx, filepath.Dir(other), func() (os.FileInfo, error) { return os.Stat(other) })
		if cancel(); IsStorageFailure(err) { // path answers, so it is on other storage
			continue
		}
		if err != nil {
			return "", fmt.Errorf("compare disks: %w", err)
		}
		if os.SameFile(pathInfo, otherInfo) || devicesOverlap(path, other) {
			return other, nil
		}
	}
	return "", nil
}
