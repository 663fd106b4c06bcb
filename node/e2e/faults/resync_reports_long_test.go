//go:build long

package faults

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// startIdleGuest starts a protected guest that never writes to its empty disk.
func idleGuest(s *site, guest string) userDisk {
	s.t.Helper()
	s.small(s.A, guest, "--protection", "restart", "--disk", "8M")
	s.protected(s.A, guest)
	return userDisk{site: s, guest: guest, format: "raw"}
}

func (u userDisk) remove() { u.do(u.A, "vm", "rm", "--force", u.guest) }

// await fails the test unless check returns "" within defaultTimeout.
func (u userDisk) await(test func() string) {
	u.t.Helper()
	if wrong := u.within(soon, test); wrong != "" {
		u.t.Fatal(wrong)
	}
}

// awaitWrites waits until the guest has changed its first disk.
func (u userDisk) awaitWrites(owner *lab.Host) {
	u.t.Helper()
	path := u.show(owner).Disks[0].Path
	before := u.hash(path)
	u.await(func() string {
		if u.hash(path) == before {
			return "the guest does not write"
		}
		return ""
	})
}

// resyncAfter runs action, waits for the resync that follows, and returns the current owner and
// peer.
func (u userDisk) resynced(action func()) (owner, peer *lab.Host) {
	u.t.Helper()
	began := time.Now()
	action()
	u.must(lab.Eventually(u.t.Context(), 2*time.Minute, func() error {
		if owner, peer = u.roles(); u.lastEvent(owner, "replica-synced").Time.Before(began) {
			return errors.New("no resync has followed")
		}
		return nil
	}))
	return owner, peer
}

// stopAndAwaitSeals stops the guest on host a and waits until both hosts have sealed their images
// in the ledger.
func (u userDisk) stopSealed() {
	u.t.Helper()
	u.do(u.A, "vm", "stop", u.guest, "--timeout", "1s")
	u.awaitSeal(u.A)
	u.awaitSeal(u.B)
}

// takeBaseSnapshot takes a snapshot and waits until both hosts have it, so that later snapshots can
// be incremental on either host.
func (u userDisk) baseSnapshot(owner *lab.Host, name string) {
	u.t.Helper()
	u.do(owner, "snapshot", "create", u.guest, name)
	u.awaitSnapshotCopies(owner)
}

// compareWithDisk returns a problem if the image at path differs from disk in content or size.
func (u userDisk) differs(what, path, format string, disk api.DiskFile) string {
	out, err := exec.CommandContext(u.t.Context(), "qemu-img", "compare", "-U", "-f", format, "-F", disk.Format, path, disk.Path).CombinedOutput()
	if err != nil || bytes.Contains(out, []byte("size mismatch")) { // qemu-img only warns if the extra part is zero
		return fmt.Sprintf("%s differs from disk %s: %v: %s\n", what, disk.Name, err, bytes.TrimSpace(out))
	}
	return ""
}

// expectCopiesEqual pauses the guest and compares each disk with its replica and with a new
// snapshot.
func (u userDisk) copiesEqual() (wrong string) {
	u.t.Helper()
	owner, peer := u.roles()
	u.do(owner, "vm", "pause", u.guest)
	defer u.do(owner, "vm", "unpause", u.guest)
	u.do(owner, "snapshot", "create", u.guest, "last")
	for _, disk := range u.show(owner).Disks {
		replicas, _ := filepath.Glob(filepath.Join(filepath.Dir(u.image(peer)), disk.Name+"*.raw")) // a restored disk has a suffix in its name
		if len(replicas) != 1 {
			return fmt.Sprintf("the replicas of %s are %q", disk.Name, replicas)
		}
		replica := replicas[0]
		wrong += u.within(3*time.Second, func() string { return u.differs("the replica", replica, "raw", disk) })
		exported := filepath.Join(u.dir, u.guest+"-"+disk.Name+".qcow2")
		u.do(owner, "export", u.guest, exported, "--snapshot", "last", "--disk", disk.Name)
		wrong += u.differs("the snapshot", exported, "qcow2", disk)
		u.must(os.Remove(exported))
	}
	return strings.TrimSpace(wrong)
}

// TestCopiesStayEqual checks that replicas and incremental snapshots match the disk in scenarios
// where the dirty bitmaps of other products have missed changes. Each case has its own guest. Most
// guests write all over the disk, so that a later write rarely hides a missed one.
func TestCopiesStayEqual(t *testing.T) {
	provoke(t, today, formedWithLongLeases, []fault{
		{what: "online resize, power cut, offline resize and migration", try: func(s *site) string {
			u := withData(s, "grown", dataBytes+64<<20) // the BIOS refuses writes beyond the size it saw at boot
			defer u.remove()
			u.baseSnapshot(s.A, "base")
			u.resynced(func() { u.do(s.A, "vm", "disk", "resize", u.guest, "disk0", "+32M") })
			u.awaitHotSet(s.A)
			owner, _ := u.resynced(func() { s.reboot(s.A, func() { s.reboot(s.B, func() {}) }) })
			u.awaitDataFrom(owner, dataBytes)
			u.do(owner, "vm", "stop", u.guest, "--timeout", "1s")
			u.do(owner, "vm", "disk", "resize", u.guest, "disk0", "+32M")
			owner, _ = u.resynced(func() { u.do(owner, "vm", "start", u.guest) })
			u.awaitDataFrom(owner, dataBytes+32<<20)
			u.resynced(func() { u.do(owner, "migrate", u.guest) })
			return u.copiesEqual()
		}},
		{what: "snapshot revert and failover", try: func(s *site) string {
			u := withData(s, "reverted", dataBytes)
			defer u.remove()
			u.baseSnapshot(s.A, "older")
			u.awaitWrites(s.A)
			u.baseSnapshot(s.A, "newer") // the replica still tracks this snapshot after the revert
			u.resynced(func() { u.do(s.A, "snapshot", "restore", u.guest, "older", "--discard-current") })
			u.resynced(func() { s.reboot(s.A, func() { u.await(s.runs(s.B, u.guest)) }) })
			return u.copiesEqual()
		}},
		{what: "a thin disk takes the name of a full one", try: func(s *site) string {
			u := idleGuest(s, "replaced")
			defer u.remove()
			full := filepath.Join(s.dir, "full.raw")
			s.must(lab.DataDisk(full, 16<<20, 0))
			u.stopSealed()
			u.do(s.A, "vm", "disk", "add", u.guest, "image="+full+",name=data")
			u.resynced(func() { u.do(s.A, "vm", "start", u.guest) })
			u.baseSnapshot(s.A, "base")
			u.stopSealed()
			u.do(s.A, "vm", "disk", "rm", "--delete", u.guest, "data")
			u.do(s.A, "vm", "disk", "add", u.guest, "16M,name=data")
			u.resynced(func() { u.do(s.A, "vm", "start", u.guest) })
			u.resynced(func() { u.do(s.A, "migrate", u.guest) })
			return u.copiesEqual()
		}},
		{what: "live and offline storage migration", try: func(s *site) string {
			u := withData(s, "moved", dataBytes)
			defer u.remove()
			u.baseSnapshot(s.A, "base")
			other := filepath.Join(s.A.Dir(), "other")
			s.must(os.MkdirAll(other, 0o755))
			u.do(s.A, "vm", "disk", "move", u.guest, "disk0", other, "--format", "qcow2", "--force")
			u.awaitWrites(s.A)
			u.stopSealed()
			u.do(s.A, "vm", "disk", "move", u.guest, "disk0", api.DefaultDirectory, "--format", "raw", "--force")
			u.resynced(func() { u.do(s.A, "vm", "start", u.guest) })
			return u.copiesEqual()
		}},
		{what: "protection off, snapshot, agent restart, protection on and migration", try: func(s *site) string {
			u := withData(s, "unprotected", dataBytes)
			defer u.remove()
			u.baseSnapshot(s.A, "base")
			replica := u.image(s.B)
			u.do(s.A, "vm", "set", u.guest, "--protection", "none")
			u.await(func() string {
				before := u.hash(replica)
				if u.awaitWrites(s.A); u.hash(replica) != before {
					return "the writes are still mirrored"
				}
				return ""
			})
			u.do(s.A, "snapshot", "create", u.guest, "alone") // flushes the dirty bitmap into the ledger
			s.restart(s.A, func() {})
			u.await(s.runs(s.A, u.guest))
			u.awaitWrites(s.A)
			u.resynced(func() { u.do(s.A, "vm", "set", u.guest, "--protection", "restart") })
			u.awaitSnapshotCopies(s.A)
			u.resynced(func() { u.do(s.A, "migrate", u.guest) })
			return u.copiesEqual()
		}},
		{what: "a partly resynced replica returns", try: func(s *site) string {
			u := withData(s, "partial", 8<<20)
			defer u.remove()
			u.do(s.A, "vm", "set", u.guest, "--resync-rate", "4M")
			u.stopSealed()
			u.tool("qemu-io", "-f", "raw", "-c", "write -P 7 250M 1M", u.image(s.B))
			u.do(s.A, "vm", "start", u.guest)
			u.await(func() string {
				if r := u.show(s.A).Replica; r == nil || r.Resync == nil || r.Resync.Kind != api.ResyncFull || r.Resync.ComparedBytes < 4<<20 {
					return fmt.Sprintf("no full resync is under way: %+v", r)
				}
				return ""
			})
			// Both hosts have the same generation by now. Only the owner's ledger records what
			// remains to be resynced.
			s.reboot(s.B, func() { u.do(s.A, "vm", "stop", u.guest, "--timeout", "1s") })
			u.do(s.A, "vm", "set", u.guest, "--resync-rate", "0")
			_, wrong := u.equal(u.resynced(func() { u.do(s.A, "vm", "start", u.guest) }))
			return wrong
		}},
		{what: "offline migration of a disk that was edited with its mtime preserved", try: func(s *site) string {
			u := idleGuest(s, "edited")
			defer u.remove()
			u.stopSealed()
			before, err := os.Stat(u.image(s.A))
			s.must(err)
			u.write(s.A, 7)
			s.must(os.Chtimes(u.image(s.A), time.Time{}, before.ModTime()))
			return u.migratesUnchanged()
		}},
		{what: "offline migration onto an edited replica", try: func(s *site) string {
			u := idleGuest(s, "spoiled")
			defer u.remove()
			u.stopSealed()
			u.tool("qemu-io", "-f", "raw", "-c", "write -P 7 1M 1M", u.image(s.B))
			return u.migratesUnchanged()
		}},
		{what: "incremental snapshot after an online verify has found a difference", try: func(s *site) string {
			u := idleGuest(s, "verified")
			defer u.remove()
			u.baseSnapshot(s.A, "base")
			image, err := os.OpenFile(u.image(s.A), os.O_WRONLY, 0)
			s.must(err)
			_, err = image.WriteAt([]byte("no bitmap has this write"), 1<<20)
			s.must(errors.Join(err, image.Close()))
			u.await(func() string {
				if out, _ := s.vmctl(s.A, "vm", "verify", u.guest); !strings.Contains(out, "repaired") {
					return "the verification has repaired nothing: " + out
				}
				return ""
			})
			return u.copiesEqual()
		}},
		{what: "offline edit of the external data file of a qcow2 disk", try: func(s *site) string {
			u := withUserDisk(s, "external", "qcow2", "--protection", "restart")
			defer u.remove()
			data := filepath.Join(filepath.Dir(u.path), "data.raw")
			u.tool("qemu-img", "create", "-q", "-f", "qcow2", "-o", "preallocation=metadata,data_file_raw=on,data_file="+data, u.path, "8M")
			u.resynced(func() { u.do(s.A, "vm", "start", u.guest) })
			u.baseSnapshot(s.A, "base")
			u.stopSealed()
			u.tool("qemu-io", "-f", "raw", "-c", "write -P 7 1M 1M", data)
			u.resynced(func() { u.do(s.A, "vm", "start", u.guest) })
			return u.copiesEqual()
		}},
	})
}

// awaitDataFrom waits until the guest's raw disk has data at or beyond offset, that is, in the part
// that a resize added.
func (u userDisk) awaitDataFrom(owner *lab.Host, offset int64) {
	u.t.Helper()
	image, err := os.Open(u.image(owner))
	u.must(err)
	defer image.Close()
	u.await(func() string {
		if _, err := image.Seek(offset, unix.SEEK_DATA); err != nil {
			return fmt.Sprintf("the disk has no data from byte %d on: %v", offset, err)
		}
		return ""
	})
}

// expectMigrationPreservesDisk migrates the stopped guest from host a to host b, and returns a
// problem if the disk arrives with different content.
func (u userDisk) migratesUnchanged() string {
	u.t.Helper()
	before := u.hash(u.image(u.A))
	u.do(u.A, "migrate", u.guest)
	if u.hash(u.image(u.B)) != before {
		return "the new owner's disk differs from the one that the guest had"
	}
	return ""
}
