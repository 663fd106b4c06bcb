package disk

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// ErrForeignFile means that an image, or the description of a guest, names a file that is not its own.
var ErrForeignFile = errors.New("it names a file that is not its own")

// The files that mark the agent's state directory, and a node's directory in a pool.
const (
	StateMarker = "vmctl.db"
	PoolMarker  = ".vmctl-pool"
)

// Scope is the gate for reading an image. Whoever has made an image chooses the names in it, so each file that the user has not
// named must pass Check.
type Scope struct {
	Dirs       []string // where the file is that the user has named, without symbolic links; it may be a home directory
	DiskDir    string   // a tree that the user has named as the place of the disks
	GuestDisks []string
	// HasDescription says that the user has named a whole guest. Its disks and their backing files may be any in Dirs, and in those of
	// their subdirectories that are not private.
	HasDescription bool
	// AllowsPublic also admits a file that every user of the host can read.
	AllowsPublic bool
}

// scopeOf returns the scope of an image that the user has named.
func scopeOf(path string, guestDisks []string) Scope {
	s := Scope{GuestDisks: guestDisks}
	if real, err := filepath.EvalSymlinks(path); err == nil {
		s.Dirs = append(s.Dirs, filepath.Dir(real))
	}
	if dir, err := filepath.EvalSymlinks(filepath.Dir(path)); err == nil { // QEMU looks beside a link
		s.Dirs = append(s.Dirs, dir)
	}
	return s
}

// Contains reports whether a path without symbolic links is in or below one of the directories.
func (s Scope) Contains(real string) bool {
	return isBelow(s.DiskDir, real) || slices.ContainsFunc(s.Dirs, func(dir string) bool { return isBelow(dir, real) })
}

func isBelow(dir, real string) bool {
	return dir != "" && strings.HasPrefix(real+"/", strings.TrimSuffix(dir, "/")+"/")
}

// isVisibleBelow reports whether a file is below dir, and no name on the way to it begins with a dot.
func isVisibleBelow(dir, real string) bool {
	return isBelow(dir, real) && !strings.Contains(strings.TrimPrefix(real, strings.TrimSuffix(dir, "/")), "/.")
}

// reaches reports whether a file is in a place where the files of an image are expected.
func (s Scope) reaches(real string) bool {
	return isVisibleBelow(s.DiskDir, real) || slices.ContainsFunc(s.Dirs, func(dir string) bool {
		if !isVisibleBelow(dir, real) {
			return false
		}
		return filepath.Dir(real) == dir || (s.HasDescription && !passesPrivateDirectory(dir, real))
	})
}

// passesPrivateDirectory reports whether only its owner may enter one of the directories between top and a file below it.
func passesPrivateDirectory(top, real string) bool {
	const virtualBoxSnapshots = "Snapshots" // always private
	for dir := filepath.Dir(real); len(dir) > len(top); dir = filepath.Dir(dir) {
		info, err := os.Stat(dir)
		if err != nil || (info.Mode()&0o077 == 0 && dir != filepath.Join(top, virtualBoxSnapshots)) {
			return true
		}
	}
	return false
}

// Check returns ErrForeignFile unless the file may be read.
func (s Scope) Check(path string) error {
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return err
	}
	err = s.CheckNoGuestDisk(real)
	if err != nil {
		return err
	}

	switch {
	case isManaged(real):
		return fmt.Errorf("%w: %q is in vmctl's state directory or in a pool; if it does belong to the image, move both to a directory of your own",
			ErrForeignFile, real)
	case s.AllowsPublic && isPublic(real):
		return nil
	case !s.reaches(real):
		return fmt.Errorf("%w: %q is in another directory, or hidden; if it does belong to the image, put both into one directory", ErrForeignFile, real)
	}

	dir := filepath.Dir(real)
	isExpected := slices.Contains(s.Dirs, dir) || isBelow(s.DiskDir, real)
	if !looksLikeDisk(real, isExpected) {
		return fmt.Errorf("%w: %q does not look like a disk; if it is a raw one, give it a name that ends in .raw", ErrForeignFile, real)
	}
	return nil
}

// CheckNoGuestDisk is the part of Check that also applies to a block device, which is in no directory of the scope.
func (s Scope) CheckNoGuestDisk(path string) error {
	guestDisk, err := FindSameFile(path, s.GuestDisks)
	if guestDisk != "" {
		return fmt.Errorf("%w: %q is the disk of a guest", ErrForeignFile, path)
	}
	return err
}

// isManaged reports whether a file is below a directory that vmctl has marked as its own.
func isManaged(real string) bool {
	for dir := filepath.Dir(real); ; dir = filepath.Dir(dir) {
		if !IsMissing(filepath.Join(dir, StateMarker)) || !IsMissing(filepath.Join(dir, PoolMarker)) {
			return true
		}
		if dir == filepath.Dir(dir) {
			return false
		}
	}
}

// isPublic reports whether every user can reach and read a file.
func isPublic(real string) bool {
	const othersRead, othersSearch = 0o004, 0o001
	needed := os.FileMode(othersRead)
	for path := real; path != "/"; path = filepath.Dir(path) {
		info, err := os.Stat(path)
		if err != nil || info.Mode()&needed == 0 {
			return false
		}
		needed = othersSearch
	}
	return true
}
