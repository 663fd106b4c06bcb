package convert

import (
	"errors"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/store/needtest"
	"vmctl/vm/disk"
)

func TestWhatAnImportMayRead(t *testing.T) {
	needtest.QEMU(t)
	const tools = `umask 022; printf x >a.ovf
		key() { mkdir -p $(dirname $1); head -c 1M /dev/zero >$1; }
		over() { qemu-img create -q -u -f qcow2 -b $1 -F $2 $3 1M; }
		`
	const flat = "qemu-img create -q -f vmdk -o subformat=monolithicFlat a.vmdk 1M; "
	const linkedClone = "key i/100/base-100-disk-0.raw; mkdir i/101; chmod 700 i/*; over ../100/base-100-disk-0.raw raw i/101/vm-101-disk-0.qcow2"
	for _, test := range []struct {
		made, source, diskDir, file string
		isAccepted                  bool
	}{
		{"key .gnupg/secring.gpg; over .gnupg/secring.gpg raw a.qcow2", "a.qcow2", "", "a.qcow2", false},
		{"key vms/db.raw; over vms/db.raw raw a.qcow2", "a.qcow2", "", "a.qcow2", false},
		{"key db.raw; over db.raw raw web.raw", "web.raw", "", "web.raw", false},
		{"key db.raw; over db.raw raw web.raw", "a.ovf", "", "web.raw", false},
		{"key db.raw; over db.raw raw web.raw; gzip web.raw", "a.ovf", "", "web.raw.gz", false},
		{"key kept.raw; over kept.raw raw a.qcow2", "a.qcow2", "", "a.qcow2", false},
		{"key base.raw; over base.raw raw a.qcow2", "a.qcow2", ".", "a.qcow2", true},
		{"key base.raw; over base.raw raw a.qcow2", "a.ovf", "", "a.qcow2", true},
		{"key base.raw; over base.raw raw a.qcow2", ".", "", "a.qcow2", true},
		{"key base.raw; chmod a-w base.raw; over base.raw raw a.qcow2", "a.qcow2", "", "a.qcow2", true},
		{flat + "sed -i s/a-flat.vmdk/kept.raw/ a.vmdk; key kept.raw", "a.ovf", "", "a.vmdk", false},
		{flat, "a.vmdk", "", "a.vmdk", true},
		{"key .vms/db.raw", "a.ovf", "", ".vms/db.raw", false},
		{"key .vms/db.raw; gzip .vms/db.raw", "a.ovf", "", ".vms/db.raw.gz", false},
		{"key state/vmctl.db; key state/removed/db.raw; cp a.ovf state/removed", "state/removed/a.ovf", "", "db.raw", false},
		{"key state/vmctl.db; key state/removed/db.raw", "a.ovf", "state/removed", "db.raw", false},
		{"key a/.vmctl-pool; key a/old/db.raw; cp a.ovf a/old", "a/old/a.ovf", "", "db.raw", false},
		{"key keys/master", "a.ovf", "", "keys/master", false},
		{"key private/db.raw; chmod 700 private", "a.ovf", "", "private/db.raw", false},
		{"key private/db.raw; chmod 700 private", "a.ovf", "private", "private/db.raw", true},
		{"key disks/web.raw; gzip disks/web.raw", "a.ovf", "", "disks/web.raw.gz", true},
		{"key b.raw; mkdir -m 700 Snapshots; over ../b.raw raw Snapshots/1", "a.ovf", "", "Snapshots/1", true},
		{linkedClone, "a.ovf", "i", "101/vm-101-disk-0.qcow2", true},
		{linkedClone, "i/101/vm-101-disk-0.qcow2", "i", "vm-101-disk-0.qcow2", true},
	} {
		dir := t.TempDir()
		shell(t, dir, tools+test.made)
		if test.diskDir != "" {
			test.diskDir = filepath.Join(dir, test.diskDir)
		}

		s, err := OpenImportSource(t.Context(), filepath.Join(dir, test.source), test.diskDir)
		if err == nil {
			err = s.Unpack(t.Context(), t.TempDir(), []string{test.file}, func(int64) {})
		}
		if err == nil {
			_, err = s.ResolveDisk(Disk{File: test.file})
		}
		if (err == nil) != test.isAccepted || (err != nil && !errors.Is(err, disk.ErrForeignFile)) {
			t.Errorf("%+v: %v", test, err)
		}
	}
}

// TestDescriptionCannotNameTheVolumeOfAGuest has a guest that uses a former volume of Proxmox VE in place.
func TestDescriptionCannotNameTheVolumeOfAGuest(t *testing.T) {
	const withoutDriver = 120 // a major number for local use
	dir, group := t.TempDir(), t.TempDir()
	volume := filepath.Join(group, "vm-100-disk-0")
	err := unix.Mknod(volume, unix.S_IFBLK|0o600, int(unix.Mkdev(withoutDriver, 0)))
	needtest.That(t, err == nil, "the right to create device nodes")
	shell(t, dir, "printf x >101.conf")

	s, err := OpenImportSource(t.Context(), filepath.Join(dir, "101.conf"), group)
	if err != nil {
		t.Fatal(err)
	}
	s.GuestDisks = []string{volume}
	_, err = s.ResolveDisk(Disk{File: "vm-100-disk-0"})
	if !errors.Is(err, disk.ErrForeignFile) {
		t.Errorf("got %v", err)
	}
}
