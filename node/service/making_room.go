package service

import (
	"io/fs"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"vmctl/node/admission"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/vm/disk"
)

// DiskSpace tracks this host's free space for guest disks, net of reservations.
type Space struct {
	Node     string
	StateDir string
	Guests   *guest.All
	Heard    func() time.Time // returns when the peer was last seen

	mu   sync.Mutex
	held map[*held]bool
}

// spaceReservation reserves space for disks that are being written to a directory.
type held struct {
	dir   string
	bytes int64
	taken func() int64
}

// Free returns the unreserved free bytes on the file system that contains path.
func (s *Space) Free(path string) (int64, error) {
	left, err := s.left(path)
	return max(left, 0), err
}

// Shortfall returns by how many bytes the reservations exceed the free space in the state
// directory.
func (s *Space) Short() int64 {
	left, err := s.left(s.StateDir)
	if err != nil {
		return 0
	}
	return max(-left, 0)
}

func (s *Space) left(path string) (int64, error) {
	free, err := disk.Free(path)
	return free - admission.Promised(s.promises(path)), err
}

// Reserve reserves bytes on the file system of dir until release is called. used returns how much
// of the reservation has been written so far.
func (s *Space) Hold(dir string, bytes int64, taken func() int64) (release func()) {
	one := &held{dir, bytes, taken}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.held == nil {
		s.held = map[*held]bool{}
	}
	s.held[one] = true
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.held, one)
	}
}

// reservationsOn returns the reservations on the file system that contains path, including those
// for incoming migrations.
func (s *Space) promises(path string) (list []admission.Promise) {
	s.mu.Lock()
	for one := range s.held {
		if beside(one.dir, path) {
			list = append(list, admission.Promise{Bytes: one.bytes, Taken: one.taken()})
		}
	}
	s.mu.Unlock()
	if !beside(s.StateDir, path) {
		return list
	}
	for _, g := range s.Guests.List() {
		now := g.Now()
		if made := now.Record.Move; made != nil && made.From != s.Node && !now.Mine() && !now.Gone {
			list = append(list, admission.Promise{Bytes: made.Takes, Taken: replicaTakes(g, now.Place), Silent: time.Since(s.Heard())})
		}
	}
	return list
}

// sameFileSystem reports whether two paths are on the same file system.
func beside(a, b string) bool { return len(disk.PerFileSystem([]string{a, b})) < 2 }

// replicaUsage returns the bytes allocated to a replica's disks on this host.
func replicaTakes(g *guest.Guest, place records.Place) (bytes int64) {
	if place.Prepared == 0 {
		return 0
	}
	for _, d := range g.Spec().Disks {
		taken, _ := disk.Taken(g.Disk(d).Path) // 0 if the file does not exist yet
		bytes += taken
	}
	return bytes
}

// dirUsage returns the bytes allocated to the files under dir.
func TakenIn(dir string) (bytes int64) {
	_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		var stat syscall.Stat_t
		if err == nil && syscall.Lstat(path, &stat) == nil {
			bytes += stat.Blocks * 512
		}
		return nil // the file may have been deleted meanwhile
	})
	return bytes
}
