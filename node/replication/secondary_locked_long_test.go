//go:build long

package replication

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func TestLockedUserFileKeepsItsWrites(t *testing.T) {
	s, path, content := newWithUserFile(t)
	request := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib)}
	unlock := statetest.LockDir(t, filepath.Dir(path))
	if s.local().UserFiles[0].IsSafeToOverwrite() {
		t.Error("a locked file may be overwritten")
	}
	if _, err := s.prepare(t.Context(), "b", request); !strings.Contains(fmt.Sprint(err), "is locked") {
		t.Errorf("preparing while locked: %v", err)
	}
	unlock()
	_, err := s.prepare(t.Context(), "b", request)
	if must(t, err); !bytes.Equal(s.exported(t, "d1"), content) {
		t.Error("the export lacks the content of the user's file")
	}
}

func TestLockedReplicaIsAwaited(t *testing.T) {
	s, dir := newWithRelocatedDisk(t, specs.FormatRaw)
	_, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib)})
	must(t, err)
	s.Close()
	unlock := statetest.LockDir(t, dir)
	if _, err := s.open(t.Context()); !errors.Is(err, vm.ErrMissingPrerequisite) {
		t.Errorf("opening while locked: %v", err)
	}
	if err := s.rescueDiverged("d1", true); !strings.Contains(fmt.Sprint(err), "is locked") {
		t.Errorf("rescuing while locked: %v", err)
	}
	unlock()
	_, err = s.open(t.Context())
	must(t, err)
}

func TestLockedDeviceIsAwaited(t *testing.T) {
	s := newFormerOwner(t)
	runtime.LockOSThread() // for good, because this thread gets its own /etc
	if unix.Unshare(unix.CLONE_FS|unix.CLONE_NEWNS) != nil || unix.Mount("", "/", "", unix.MS_REC|unix.MS_SLAVE, "") != nil ||
		unix.Mount("etc", "/etc", "tmpfs", 0, "") != nil || unix.Mount("dev", "/dev", "tmpfs", 0, "") != nil {
		t.Fatal("cannot mount a private /etc and /dev")
	}
	expect := func(reasons map[string]string) {
		t.Helper()
		for path, want := range reasons {
			s.put(func(p *records.LocalState) { p.UseUserSuppliedDiskFile(specs.Disk{Name: "d1", Path: path}) })
			if why := s.unmountedDisk(); !strings.Contains(why, want) || strings.Contains(why, "/etc/crypttab") != strings.Contains(want, "vm-db") {
				t.Errorf("%s: %q", path, why)
			}
		}
	}
	const crypttab = "#vm-old UUID=1\n\nswap /dev/sda2 /dev/urandom plain,swap\n vm-db\tUUID=2 none luks\r\n"
	must(t, os.WriteFile("/etc/crypttab", []byte(crypttab), 0o600))
	const itself, below = "vm-db is in", "may be on vm-db"
	expect(map[string]string{
		"/dev/mapper/vm-db": itself, "/dev/disk/by-id/dm-name-vm-db": itself, "/dev/disk/by-id/dm-uuid-CRYPT-LUKS2-0a1b-vm-db": itself,
		"/dev/vg/db": below, "/dev/mapper/vg-db": below, "/dev/disk/by-id/dm-uuid-LVM-1": below, "/dev/md0": below,
		"/dev/sdx": "", "/dev/disk/by-id/wwn-1": "", "/dev/shm/disk": "",
	})
	must(t, errors.Join(os.Mkdir("/dev/mapper", 0o700), os.WriteFile("/dev/mapper/vm-db", nil, 0o600)))
	const late = "has not appeared yet" // udev or the user has yet to activate what is inside
	expect(map[string]string{"/dev/mapper/vm-old": late, "/dev/mapper/vm": late, "/dev/vg/db": late})
}

func TestExportNeverOmitsALockedReplica(t *testing.T) {
	s, path, content := newWithUserFile(t)
	_, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib)})
	must(t, err)
	unlock, epoch := statetest.LockDir(t, filepath.Dir(path)), s.local().Retained.Epoch
	diverged := records.DivergedDisks{Epoch: epoch, Path: s.divergedDir(epoch)}
	if files, _, err := s.Diverged.Export(t.Context(), diverged, t.TempDir(), func(_, _ int64) {}); err == nil {
		t.Errorf("%q were exported without the replica's blocks", files)
	}
	if unlock(); !bytes.Equal(s.exported(t, "d1"), content) {
		t.Error("the export lacks the content of the user's file")
	}
}
