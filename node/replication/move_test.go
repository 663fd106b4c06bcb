package replication

import (
	"bytes"
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
)

// stoppedGuest is a stopped guest with one 8 MiB disk that contains a pattern.
type off struct {
	*side
	dir  string // destination directory
	from string
}

func newOff(t *testing.T) *off {
	t.Helper()
	s := &off{side: newSide(t), dir: t.TempDir()}
	d := vm.Disk{Name: "disk0", Size: 8 * vm.MiB, Format: vm.FormatRaw}
	s.test.Want(d)
	s.from = s.guest.Disk(d).Path
	content := make([]byte, 8<<20)
	copy(content[3<<20:], bytes.Repeat([]byte("vmctl"), 1000))
	if err := errors.Join(os.MkdirAll(s.guest.Layout.Disks(), 0o700), os.WriteFile(s.from, content, 0o600)); err != nil {
		t.Fatal(err)
	}
	return s
}

func (s *off) relocation(format string) Relocation {
	to := vm.DiskFile{Path: filepath.Join(s.dir, "web-disk0."+format), Format: format}
	return Relocation{To: to, Size: 8 << 20, Tell: func(int64, int64) {}, Stood: func(time.Duration) {}}
}

// wantOnlyFile checks that want is the disk's recorded file and that no other file exists.
func (s *off) only(t *testing.T, want string) {
	t.Helper()
	if is := s.guest.Disk(s.guest.Spec().Disks[0]).Path; is != want {
		t.Errorf("the disk is in %s, not in %s", is, want)
	}
	var files []string
	for _, dir := range []string{s.dir, s.guest.Layout.Disks()} {
		entries, err := os.ReadDir(dir)
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range entries {
			files = append(files, filepath.Join(dir, e.Name()))
		}
	}
	if len(files) != 1 || files[0] != want || len(s.guest.Now().Place.Unused) != 0 {
		t.Errorf("there are %v, on record are %v", files, s.guest.Now().Place.Unused)
	}
}

// TestRelocateOffline relocates a disk to another directory and format, and back to its default
// path.
func TestMoveStopped(t *testing.T) {
	s := newOff(t)
	before, err := os.ReadFile(s.from)
	if err != nil {
		t.Fatal(err)
	}
	there := s.relocation(vm.FormatQcow2)
	if err := s.Moves.MoveStopped(t.Context(), there); err != nil {
		t.Fatal(err)
	}
	s.only(t, there.To.Path)
	if out, err := exec.Command("qemu-img", "check", "-f", "qcow2", there.To.Path).CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
	back := s.relocation(vm.FormatRaw)
	back.To.Path = s.from
	if err := s.Moves.MoveStopped(t.Context(), back); err != nil {
		t.Fatal(err)
	}
	s.only(t, s.from)
	if after, err := os.ReadFile(s.from); err != nil || !bytes.Equal(before, after) || len(s.guest.Now().Place.Moved) != 0 {
		t.Errorf("the disk has other content: %v; moved are %v", err, s.guest.Now().Place.Moved)
	}
}

// TestRelocateOfflineFails checks that a failed, canceled or preempted relocation leaves the disk
// in place and no files behind.
func TestMoveStoppedFails(t *testing.T) {
	s := newOff(t)
	gone := s.relocation(vm.FormatRaw)
	gone.To.Path = filepath.Join(s.dir, "nowhere", "d.raw")
	if err := s.Moves.MoveStopped(t.Context(), gone); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("a directory that is gone: %v", err)
	}
	s.only(t, s.from)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := s.Moves.MoveStopped(ctx, s.relocation(vm.FormatRaw)); !errors.Is(err, context.Canceled) {
		t.Errorf("broken off: %v", err)
	}
	s.only(t, s.from)
	s.guest.Change(func(s *state.State) { s.Record.Run = true })
	if err := s.Moves.MoveStopped(t.Context(), s.relocation(vm.FormatRaw)); !errors.Is(err, ErrStarted) {
		t.Errorf("started meanwhile: %v", err)
	}
	s.only(t, s.from)
}

// TestSweep checks that Sweep deletes the leftovers of an interrupted relocation, but never the
// disk.
func TestSweep(t *testing.T) {
	s := newOff(t)
	there := filepath.Join(s.dir, "web-disk0.raw")
	for _, path := range []string{there, filepath.Join(s.dir, ".web-disk0.raw-1.partial")} {
		if err := os.WriteFile(path, nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Mkdir(there+".undo", 0o700); err != nil { // undo log of a former replica
		t.Fatal(err)
	}
	if err := s.guest.WritePlace(func(p *records.Place) { p.Unused = []string{there, s.from} }); err != nil {
		t.Fatal(err)
	}
	s.Moves.setCopying(true)
	s.Moves.Sweep()
	if _, err := os.Stat(there); err != nil {
		t.Errorf("while a disk is copied: %v", err)
	}
	s.Moves.setCopying(false)
	s.Moves.Sweep()
	s.only(t, s.from)
}

// TestRelocateKeepsUserFile checks that relocating a path= disk copies it and does not delete the
// user's file.
func TestUsersFileStays(t *testing.T) {
	s := newOff(t)
	users := filepath.Join(t.TempDir(), "mine.raw")
	if err := os.Rename(s.from, users); err != nil {
		t.Fatal(err)
	}
	s.test.Want(vm.Disk{Name: "disk0", Path: users, Format: vm.FormatRaw})
	move := s.relocation(vm.FormatRaw)
	if err := s.Moves.MoveStopped(t.Context(), move); err != nil {
		t.Fatal(err)
	}
	s.only(t, move.To.Path)
	if _, err := os.Stat(users); err != nil {
		t.Error(err)
	}
}
