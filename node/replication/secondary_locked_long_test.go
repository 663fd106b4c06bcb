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
		unix.Mount("etc", "/etc", "tmpfs", 0, "") != nil {
		t.Fatal("cannot mount a private /etc")
	}
	must(t, os.WriteFile("/etc/crypttab", []byte("#vm-old UUID=1\n\n vm-db\tUUID=2 none luks\r\n"), 0o600))
	for path, want := range map[string]bool{
		"/dev/mapper/vm-db": true, "/dev/disk/by-id/dm-name-vm-db": true, "/dev/disk/by-id/dm-uuid-CRYPT-LUKS2-0a1b-vm-db": true,
		"/dev/mapper/vm-old": false, "/dev/mapper/vm": false,
	} {
		s.put(func(p *records.LocalState) { p.UseUserSuppliedDiskFile(specs.Disk{Name: "d1", Path: path}) })
		if why := s.unmountedDisk(); strings.Contains(why, "/etc/crypttab") != want {
			t.Errorf("%s: %q", path, why)
		}
	}
}
