package vm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"vmctl/vm/disk"
)

// Create makes a guest's directory on this host: disks from nothing or from
// images, and copies of kernel and initrd. The spec is complete and valid.
// images are those of its disks (FindImages), used lists the disk files of all other
// guests (Files). fill, if not nil, writes to the disks, which are where a layout says. On
// failure, or when ctx ends, nothing of it is left.
func Create(ctx context.Context, s Spec, l Layout, h Host, images Images, used []string, fill func(context.Context, Layout) error) (err error) {
	defer func() { err = creating(s, err) }()
	if err := l.Check(); err != nil {
		return err
	}
	if err := checkConflicts(s, l, Options{}, used); err != nil {
		return err
	}
	if _, err := os.Lstat(l.State); err == nil {
		return fmt.Errorf("%w: %s", ErrExists, l.State)
	}
	whole := l.State
	l.State = l.Part()
	if err := os.RemoveAll(l.State); err != nil {
		return err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, os.RemoveAll(l.State))
		}
	}()
	if err := os.MkdirAll(l.Disks(), 0o700); err != nil {
		return err
	}
	tool := disk.Tool{Path: h.QEMUImg}
	for _, d := range s.Disks {
		if err := createDisk(ctx, tool, d, l, images[d.Name]); err != nil {
			return err
		}
	}
	if err := copyBoot(ctx, s, l); err != nil {
		return err
	}
	if fill != nil {
		if err := fill(ctx, l); err != nil {
			return err
		}
	}
	for _, d := range s.CDROMs {
		if err := d.Bring(ctx, l.Boot()); err != nil {
			return err
		}
	}
	if i := s.diskOn(BusFirmware); i >= 0 {
		if err := errors.Join(Install(l.Disk(s.Disks[i], false).Path, yes(s.SecureBoot)), disk.SyncDirectory(l.Disks())); err != nil {
			return err
		}
	}
	if err := os.Rename(l.State, whole); err != nil {
		return err
	}
	return disk.SyncDirectory(filepath.Dir(whole))
}

// partSuffix ends the names of directories of guests that are not whole yet.
const partSuffix = ".part"

// Part is a guest's directory while it is being made.
func (l Layout) Part() string { return l.State + partSuffix }

// IsPart says whether a directory is that of a guest which is being made.
func IsPart(dir string) bool { return strings.HasSuffix(dir, partSuffix) }

// RemoveParts removes what the end of an earlier agent has left of guests that it was
// making. None may be made meanwhile.
func RemoveParts(stateDir string) error {
	parts, err := filepath.Glob(NewLayout(stateDir, "", "", "*"+partSuffix).State)
	for _, dir := range parts {
		err = errors.Join(err, os.RemoveAll(dir))
	}
	if err != nil {
		return fmt.Errorf("remove a guest that was half made: %w", err)
	}
	return nil
}

// creating says of an error what was attempted.
func creating(s Spec, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("create guest %q: %w", s.Name, err)
}

func createDisk(ctx context.Context, tool disk.Tool, d Disk, l Layout, source disk.Image) error {
	if d.Path != "" || d.Size == 0 && d.Image == "" { // it is there, or as large as the firmware that it gets
		return nil
	}
	file := l.Disk(d, false)
	request := disk.Request{Path: file.Path, Format: file.Format, Size: int64(d.Size), Preallocate: d.Preallocate}
	return source.CopyTo(ctx, tool, request)
}

func copyBoot(ctx context.Context, s Spec, l Layout) error {
	if s.Kernel == "" {
		return nil
	}
	if err := os.Mkdir(l.Boot(), 0o700); err != nil {
		return err
	}
	for _, file := range []struct{ from, to string }{{s.Kernel, l.Kernel()}, {s.Initrd, l.Initrd()}} {
		if file.from == "" {
			continue
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := copyFile(file.from, file.to); err != nil {
			return fmt.Errorf("copy %s: %w", file.from, err)
		}
	}
	return nil
}

func copyFile(from, to string) (err error) {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := os.OpenFile(to, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, target.Close()) }()
	if _, err := io.Copy(target, source); err != nil {
		return err
	}
	return target.Sync()
}

// Files lists the disk files of a guest on this host, for the conflict check
// of others.
func Files(s Spec, l Layout, replica bool) []string {
	var files []string
	for _, d := range s.Disks {
		files = append(files, l.Disk(d, replica).Path)
	}
	return files
}

// checkConflicts refuses a guest one of whose disks is another's, or twice its
// own, by whatever name.
func checkConflicts(s Spec, l Layout, o Options, used []string) error {
	var mine []string
	for _, path := range Files(s, l, o.Replica) {
		other, err := disk.Conflict(path, mine)
		if err == nil && other == "" {
			other, err = disk.Conflict(path, used)
		}
		if err != nil {
			return err
		}
		if other != "" {
			return fmt.Errorf("disk %s: %w: it is the same file as %s of another guest or disk", path, ErrInUse, other)
		}
		mine = append(mine, path)
	}
	return nil
}

// Reusable says what keeps a guest from being run from the files that are here of it
// already. used lists the disk files of all other guests.
func Reusable(s Spec, l Layout, replica bool, used []string) error {
	if running(l) {
		return fmt.Errorf("%w: its QEMU is still here", ErrRunning)
	}
	files := Files(s, l, replica)
	if s.Kernel != "" {
		files = append(files, l.Kernel())
	}
	if s.Initrd != "" {
		files = append(files, l.Initrd())
	}
	for _, path := range files {
		if _, err := os.Stat(path); err != nil {
			return fmt.Errorf("a file of it is missing: %w", err)
		}
	}
	return checkConflicts(s, l, Options{Replica: replica}, used)
}

// Remove deletes everything of a stopped guest on this host. Disks that are
// files outside its directory stay.
func Remove(l Layout) error {
	if running(l) {
		return fmt.Errorf("remove guest: %w: stop it first", ErrRunning)
	}
	if err := errors.Join(os.RemoveAll(l.Runtime), removeFile(l.RAM()), os.RemoveAll(l.State)); err != nil {
		return fmt.Errorf("remove guest: %w", err)
	}
	return nil
}
