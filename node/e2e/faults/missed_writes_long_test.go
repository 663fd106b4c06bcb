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
	"vmctl/packaging/lab"
)

// startIdleGuest starts a protected guest that never writes to its empty disk.
func startIdleGuest(s *site, guest string) userDisk {
	s.t.Helper()
	s.startSmallGuest(s.A, guest, "--protection", "restart", "--disk", "8M")
	s.awaitProtected(s.A, guest)
	return userDisk{site: s, guest: guest, format: "raw"}
}

func (u userDisk) remove() { u.mustRun(u.A, "vm", "rm", "--force", u.guest) }

// await fails the test unless check returns "" within defaultTimeout.
func (u userDisk) await(check func() string) {
	u.t.Helper()
	if problem := u.eventually(defaultTimeout, check); problem != "" {
		u.t.Fatal(problem)
	}
}

// awaitWrites waits until the guest has changed its first disk.
func (u userDisk) awaitWrites(owner *lab.Host) {
	u.t.Helper()
	path := u.show(owner).Disks[0].Path
	before := u.hashFile(path)
	u.await(func() string {
		if u.hashFile(path) == before {
			return "the guest does not write"
		}
		return ""
	})
}

// resyncAfter runs action, waits for the resync that follows, and returns the current owner and
// peer.
func (u userDisk) resyncAfter(action func()) (owner, peer *lab.Host) {
	u.t.Helper()
	began := time.Now()
	action()
	u.must(lab.Eventually(u.t.Context(), 2*time.Minute, func() error {
		if owner, peer = u.awaitRoles(); u.lastEvent(owner, "replica-synced").Time.Before(began) {
			return errors.New("no resync has followed")
		}
		return nil
	}))
	return owner, peer
}

// stopAndAwaitSeals stops the guest on host a and waits until both hosts have fingerprinted their
// images. A fingerprint is an entry in a host's resync metadata (the ledger) that identifies an
// image file and its last modification.
func (u userDisk) stopAndAwaitSeals() {
	u.t.Helper()
	u.mustRun(u.A, "vm", "stop", u.guest, "--timeout", "1s")
	u.awaitSeal(u.A)
	u.awaitSeal(u.B)
}

// takeBaseSnapshot takes a snapshot and waits until both hosts have it, so that later snapshots can
// be incremental on either host.
func (u userDisk) takeBaseSnapshot(owner *lab.Host, name string) {
	u.t.Helper()
	u.mustRun(owner, "snapshot", "create", u.guest, name)
	u.awaitSnapshotCopies(owner)
}

// compareWithDisk returns "" if the image at path equals disk in content and size, and a
// description of the difference otherwise.
func (u userDisk) compareWithDisk(what, path, format string, disk api.DiskFile) string {
	out, err := exec.CommandContext(u.t.Context(), "qemu-img", "compare", "-U", "-f", format, "-F", disk.Format, path, disk.Path).CombinedOutput()
	if err != nil || bytes.Contains(out, []byte("size mismatch")) { // qemu-img only warns if the extra part is zero
		return fmt.Sprintf("%s differs from disk %s: %v: %s\n", what, disk.Name, err, bytes.TrimSpace(out))
	}
	return ""
}

// expectCopiesEqual pauses the guest and compares each disk with its replica and with a new
// snapshot.
func (u userDisk) expectCopiesEqual() (problem string) {
	u.t.Helper()
	owner, peer := u.awaitRoles()
	u.mustRun(owner, "vm", "pause", u.guest)
	defer u.mustRun(owner, "vm", "unpause", u.guest)
	u.mustRun(owner, "snapshot", "create", u.guest, "last")
	for _, disk := range u.show(owner).Disks {
		replicas, _ := filepath.Glob(filepath.Join(filepath.Dir(u.imagePath(peer)), disk.Name+"*.raw")) // a restored disk has a suffix in its name
		if len(replicas) != 1 {
			return fmt.Sprintf("the replicas of %s are %q", disk.Name, replicas)
		}
		replica := replicas[0]
		problem += u.eventually(3*time.Second, func() string { return u.compareWithDisk("the replica", replica, "raw", disk) })
		exported := filepath.Join(u.dir, u.guest+"-"+disk.Name+".qcow2")
		u.mustRun(owner, "export", u.guest, exported, "--snapshot", "last", "--disk", disk.Name)
		problem += u.compareWithDisk("the snapshot", exported, "qcow2", disk)
		u.must(os.Remove(exported))
	}
	return strings.TrimSpace(problem)
}

// TestCopiesStayEqual checks that replicas and incremental snapshots match the disk in scenarios
// where the dirty bitmaps of other products have missed changes. Each case has its own guest. Most
// guests write all over the disk, so that a later write rarely hides a missed one.
func TestCopiesStayEqual(t *testing.T) {
	runFaults(t, formWithLongLeases, []fault{
		{name: "online resize, power cut, offline resize and migration", reproduce: func(s *site) string {
			u := startWritingGuest(s, "grown", dataBytes+64<<20) // the BIOS refuses writes beyond the size it saw at boot
			defer u.remove()
			u.takeBaseSnapshot(s.A, "base")
			u.resyncAfter(func() { u.mustRun(s.A, "vm", "disk", "resize", u.guest, "disk0", "+32M") })
			u.awaitHotSet(s.A)
			owner, _ := u.resyncAfter(func() { s.reboot(s.A, func() { s.reboot(s.B, func() {}) }) })
			u.awaitDataFrom(owner, dataBytes)
			u.mustRun(owner, "vm", "stop", u.guest, "--timeout", "1s")
			u.mustRun(owner, "vm", "disk", "resize", u.guest, "disk0", "+32M")
			owner, _ = u.resyncAfter(func() { u.mustRun(owner, "vm", "start", u.guest) })
			u.awaitDataFrom(owner, dataBytes+32<<20)
			u.resyncAfter(func() { u.mustRun(owner, "migrate", u.guest) })
			return u.expectCopiesEqual()
		}},
		{name: "snapshot revert and failover", reproduce: func(s *site) string {
			u := startWritingGuest(s, "reverted", dataBytes)
			defer u.remove()
			u.takeBaseSnapshot(s.A, "older")
			u.awaitWrites(s.A)
			u.takeBaseSnapshot(s.A, "newer") // after the revert, the replica still tracks changes relative to this snapshot
			u.resyncAfter(func() { u.mustRun(s.A, "snapshot", "restore", u.guest, "older", "--discard-current") })
			u.resyncAfter(func() { s.reboot(s.A, func() { u.await(s.checkRunning(s.B, u.guest)) }) })
			return u.expectCopiesEqual()
		}},
		{name: "a thin disk takes the name of a full one", reproduce: func(s *site) string {
			u := startIdleGuest(s, "replaced")
			defer u.remove()
			full := filepath.Join(s.dir, "full.raw")
			s.must(lab.WriteRandomBootDisk(full, 16<<20, 0))
			u.stopAndAwaitSeals()
			u.mustRun(s.A, "vm", "disk", "add", u.guest, "image="+full+",name=data")
			u.resyncAfter(func() { u.mustRun(s.A, "vm", "start", u.guest) })
			u.takeBaseSnapshot(s.A, "base")
			u.stopAndAwaitSeals()
			u.mustRun(s.A, "vm", "disk", "rm", "--delete", u.guest, "data")
			u.mustRun(s.A, "vm", "disk", "add", u.guest, "16M,name=data")
			u.resyncAfter(func() { u.mustRun(s.A, "vm", "start", u.guest) })
			u.resyncAfter(func() { u.mustRun(s.A, "migrate", u.guest) })
			return u.expectCopiesEqual()
		}},
		{name: "live and offline storage migration", reproduce: func(s *site) string {
			u := startWritingGuest(s, "moved", dataBytes)
			defer u.remove()
			u.takeBaseSnapshot(s.A, "base")
			other := filepath.Join(s.A.Dir(), "other")
			s.must(os.MkdirAll(other, 0o755))
			u.mustRun(s.A, "vm", "disk", "move", u.guest, "disk0", other, "--format", "qcow2", "--force")
			u.awaitWrites(s.A)
			u.stopAndAwaitSeals()
			u.mustRun(s.A, "vm", "disk", "move", u.guest, "disk0", api.DefaultDirectory, "--format", "raw", "--force")
			u.resyncAfter(func() { u.mustRun(s.A, "vm", "start", u.guest) })
			return u.expectCopiesEqual()
		}},
		{name: "protection off, snapshot, agent restart, protection on and migration", reproduce: func(s *site) string {
			u := startWritingGuest(s, "unprotected", dataBytes)
			defer u.remove()
			u.takeBaseSnapshot(s.A, "base")
			replica := u.imagePath(s.B)
			u.mustRun(s.A, "vm", "set", u.guest, "--protection", "none")
			u.await(func() string {
				if _, err := os.Stat(replica); !os.IsNotExist(err) {
					return "the replica has not been deleted"
				}
				return ""
			})
			u.mustRun(s.A, "snapshot", "create", u.guest, "alone") // flushes QEMU's dirty bitmap into the resync metadata
			s.restartAgent(s.A, func() {})
			u.await(s.checkRunning(s.A, u.guest))
			u.awaitWrites(s.A)
			u.resyncAfter(func() { u.mustRun(s.A, "vm", "set", u.guest, "--protection", "restart") })
			u.awaitSnapshotCopies(s.A)
			u.resyncAfter(func() { u.mustRun(s.A, "migrate", u.guest) })
			return u.expectCopiesEqual()
		}},
		{name: "a partly resynced replica returns", reproduce: func(s *site) string {
			u := startWritingGuest(s, "partial", 8<<20)
			defer u.remove()
			u.mustRun(s.A, "vm", "set", u.guest, "--resync-rate", "4M")
			u.stopAndAwaitSeals()
			u.runTool("qemu-io", "-f", "raw", "-c", "write -P 7 250M 1M", u.imagePath(s.B))
			u.mustRun(s.A, "vm", "start", u.guest)
			u.await(func() string {
				if r := u.show(s.A).Replica; r == nil || r.Resync == nil || r.Resync.Kind != api.ResyncFull || r.Resync.ComparedBytes < 4<<20 {
					return fmt.Sprintf("no full resync is under way: %+v", r)
				}
				return ""
			})
			// Interrupt the full resync. Both hosts have already stored the same generation ID, as
			// they do when in sync, so only the owner's resync metadata (its ledger) records what
			// remains to be resynced.
			s.reboot(s.B, func() { u.mustRun(s.A, "vm", "stop", u.guest, "--timeout", "1s") })
			u.mustRun(s.A, "vm", "set", u.guest, "--resync-rate", "0")
			_, problem := u.compareImages(u.resyncAfter(func() { u.mustRun(s.A, "vm", "start", u.guest) }))
			return problem
		}},
		{name: "offline migration of a disk that was edited with its mtime preserved", reproduce: func(s *site) string {
			u := startIdleGuest(s, "edited")
			defer u.remove()
			u.stopAndAwaitSeals()
			before, err := os.Stat(u.imagePath(s.A))
			s.must(err)
			u.writePattern(s.A, 7)
			s.must(os.Chtimes(u.imagePath(s.A), time.Time{}, before.ModTime()))
			return u.expectMigrationPreservesDisk()
		}},
		{name: "offline migration onto an edited replica", reproduce: func(s *site) string {
			u := startIdleGuest(s, "spoiled")
			defer u.remove()
			u.stopAndAwaitSeals()
			u.runTool("qemu-io", "-f", "raw", "-c", "write -P 7 1M 1M", u.imagePath(s.B))
			return u.expectMigrationPreservesDisk()
		}},
		{name: "incremental snapshot after an online verify has found a difference", reproduce: func(s *site) string {
			u := startIdleGuest(s, "verified")
			defer u.remove()
			u.takeBaseSnapshot(s.A, "base")
			image, err := os.OpenFile(u.imagePath(s.A), os.O_WRONLY, 0)
			s.must(err)
			_, err = image.WriteAt([]byte("no bitmap has this write"), 1<<20)
			s.must(errors.Join(err, image.Close()))
			u.await(func() string {
				if out, _ := s.vmctl(s.A, "vm", "verify", u.guest); !strings.Contains(out, "repaired") {
					return "the verification has repaired nothing: " + out
				}
				return ""
			})
			return u.expectCopiesEqual()
		}},
		{name: "offline edit of the external data file of a qcow2 disk", reproduce: func(s *site) string {
			u := withUserDisk(s, "external", "qcow2", "--protection", "restart")
			defer u.remove()
			data := filepath.Join(filepath.Dir(u.path), "data.raw")
			u.runTool("qemu-img", "create", "-q", "-f", "qcow2", "-o", "preallocation=metadata,data_file_raw=on,data_file="+data, u.path, "8M")
			u.resyncAfter(func() { u.mustRun(s.A, "vm", "start", u.guest) })
			u.takeBaseSnapshot(s.A, "base")
			u.stopAndAwaitSeals()
			u.runTool("qemu-io", "-f", "raw", "-c", "write -P 7 1M 1M", data)
			u.resyncAfter(func() { u.mustRun(s.A, "vm", "start", u.guest) })
			return u.expectCopiesEqual()
		}},
	})
}

// awaitDataFrom waits until the guest's raw disk has data at or beyond offset, that is, in the part
// that a resize added.
func (u userDisk) awaitDataFrom(owner *lab.Host, offset int64) {
	u.t.Helper()
	image, err := os.Open(u.imagePath(owner))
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
func (u userDisk) expectMigrationPreservesDisk() string {
	u.t.Helper()
	before := u.hashFile(u.imagePath(u.A))
	u.mustRun(u.A, "migrate", u.guest)
	if u.hashFile(u.imagePath(u.B)) != before {
		return "the new owner's disk differs from the one that the guest had"
	}
	return ""
}
