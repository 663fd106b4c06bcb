package storage

import (
	"context"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"vmctl/node/admission"
	"vmctl/node/guest"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/vm/disk"
)

// SpaceTracker tracks this host's free space for guest disks, net of reservations and of what shared blocks still need.
type SpaceTracker struct {
	base service.Base

	mu           sync.Mutex
	reservations map[*spaceReservation]bool
}

// spaceReservation reserves space for disks that are being written to a directory.
type spaceReservation struct {
	dir   string
	bytes int64
	used  func() int64
}

// UnreservedBytes returns the free bytes that a new disk may take on the file system that contains path.
func (s *SpaceTracker) UnreservedBytes(path string) (int64, error) {
	owed := s.base.Guests.OwedBytesNow(context.Background(), path)
	left, _, err := s.unreserved(path)
	return max(left-owed, 0), err
}

// localSpace is what the other nodes learn of the space in specs.LocalPool.
type localSpace struct{ unreserved, overcommitted int64 }

// advertisedSpace reads no disk, and fails if the drive hangs: every record that this node sends waits for it.
func (s *SpaceTracker) advertisedSpace() (localSpace, error) {
	ctx, cancel := context.WithTimeout(context.Background(), reservationStatTimeout)
	defer cancel()

	return disk.WithinDeadline(ctx, "the space for guests in "+s.base.StateDir, func() (localSpace, error) {
		dir := pool.LocalDir(s.base.StateDir)
		left, _, err := s.unreserved(dir)
		return localSpace{max(left-s.base.Guests.OwedBytes(dir), 0), s.OvercommittedBytes()}, err
	})
}

// OvercommittedBytes returns by how many bytes the reservations exceed the space that is left for them in
// specs.LocalPool.
func (s *SpaceTracker) OvercommittedBytes() int64 {
	dir := pool.LocalDir(s.base.StateDir)
	left, reserved, err := s.unreserved(dir)
	if err != nil {
		return 0
	}
	short := s.base.Guests.OwedBytes(dir) - left
	return min(max(short, 0), reserved)
}

func (s *SpaceTracker) unreserved(path string) (left, reserved int64, _ error) {
	free, err := disk.FreeSpace(path)
	reserved = admission.ReservedBytes(s.reservationsOn(path))
	return free - reserved, reserved, err
}

// Reserve reserves bytes on the file system of dir until release is called. writtenBytes returns
// how much of the reservation has been written so far.
func (s *SpaceTracker) Reserve(dir string, bytes int64, writtenBytes func() int64) (release func()) {
	reservation := &spaceReservation{dir, bytes, writtenBytes}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reservations[reservation] = true
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.reservations, reservation)
	}
}

// reservationsOn returns the reservations on the file system that contains path, including those
// for incoming migrations.
func (s *SpaceTracker) reservationsOn(path string) (list []admission.DiskReservation) {
	s.mu.Lock()
	reservations := slices.Collect(maps.Keys(s.reservations))
	s.mu.Unlock()
	for _, reservation := range reservations {
		if sameFileSystem(reservation.dir, path) {
			list = append(list, admission.DiskReservation{Bytes: reservation.bytes, Used: reservation.used()})
		}
	}
	if !sameFileSystem(pool.LocalDir(s.base.StateDir), path) {
		return list
	}
	for _, g := range s.base.Guests.ListInvolved() {
		now := g.State()
		if migration := now.Record().Migration; migration != nil && migration.From != s.base.Node && !now.IsOwner() && !now.IsUnseated() {
			used, silence := replicaUsage(g, now.LocalState()), time.Since(s.base.Peers.LastSeen(migration.From))
			list = append(list, admission.DiskReservation{Bytes: migration.ReservedBytes, Used: used, Unreachable: silence})
		}
	}
	return list
}

// reservationStatTimeout keeps a reservation on a dead mount from blocking the queries for other file
// systems.
const reservationStatTimeout = time.Second

// sameFileSystem reports whether two paths are on the same file system. It returns false if the first is
// on a dead mount.
func sameFileSystem(a, b string) bool {
	if a == b {
		return true
	}
	ctx, cancel := context.WithTimeout(context.Background(), reservationStatTimeout)
	defer cancel()
	same, _ := disk.WithinDeadline(ctx, a, func() (bool, error) { return len(disk.OneDirPerFileSystem([]string{a, b})) < 2, nil })
	return same
}

// replicaUsage returns the bytes allocated to a replica's disks on this host.
func replicaUsage(g *guest.Guest, local records.LocalState) (bytes int64) {
	if local.Prepared == 0 {
		return 0
	}
	ctx, cancel := context.WithTimeout(context.Background(), reservationStatTimeout)
	defer cancel()
	for _, d := range g.Spec().LocalDisks() {
		path := g.DiskFile(d).Path
		used, _ := disk.WithinDeadline(ctx, path, func() (int64, error) { return disk.AllocatedBytes(path) }) // 0 if the file does not exist yet
		bytes += used
	}
	return bytes
}

// dirUsage returns the bytes allocated to the files under dir alone.
func dirUsage(dir string) (bytes int64) {
	_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		var stat syscall.Stat_t
		if err == nil && syscall.Lstat(path, &stat) == nil {
			bytes += stat.Blocks*512 - sharedBytes(path)
		}
		return nil // the file may have been deleted meanwhile
	})
	return bytes
}

// WrittenBytes returns the space that a disk file occupies, also while it is being created.
func WrittenBytes(path string) int64 {
	allocated, _ := disk.AllocatedBytes(path) // 0 until the file has its final name
	return allocated - sharedBytes(path) + disk.BytesAllocatedDuringCreate(path)
}

// sharedBytes have taken nothing of a reservation.
func sharedBytes(path string) int64 {
	ctx, cancel := context.WithTimeout(context.Background(), reservationStatTimeout)
	defer cancel()
	return disk.SharedBytes(ctx, path)
}
