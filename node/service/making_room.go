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

// Space is the room for guests' disks on this host, without what is promised.
type Space struct {
	Node     string
	StateDir string
	Guests   *guest.All
	Heard    func() time.Time // when the other node was heard last

	mu   sync.Mutex
	held map[*held]bool
}

// held is room for a disk, or more, on its way to a directory.
type held struct {
	dir   string
	bytes int64
	taken func() int64
}

// Free is how many bytes are free on the file system of a file or directory.
func (s *Space) Free(path string) (int64, error) {
	left, err := s.left(path)
	return max(left, 0), err
}

// Short is how many bytes more are promised to guests than there are.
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

// Hold keeps so many bytes of a directory's file system for disks that are being made there.
// taken says how many of them they have.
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

// promises are those of the file system of a file or directory.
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

// beside says whether two files or directories are on one file system.
func beside(a, b string) bool { return len(disk.PerFileSystem([]string{a, b})) < 2 }

// replicaTakes is how many bytes the disks of a replica take here.
func replicaTakes(g *guest.Guest, place records.Place) (bytes int64) {
	if place.Prepared == 0 {
		return 0
	}
	for _, d := range g.Spec().Disks {
		taken, _ := disk.Taken(g.Disk(d).Path) // 0 of one that is not there yet
		bytes += taken
	}
	return bytes
}

// TakenIn is how many bytes the files in a directory take.
func TakenIn(dir string) (bytes int64) {
	_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		var stat syscall.Stat_t
		if err == nil && syscall.Lstat(path, &stat) == nil {
			bytes += stat.Blocks * 512
		}
		return nil // it may be gone by now
	})
	return bytes
}
