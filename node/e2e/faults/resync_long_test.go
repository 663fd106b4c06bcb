//go:build long

package faults

import (
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

var (
	crashRounds = flag.Int("crash.rounds", 20, "number of power cuts and kills in TestRandomCrashes")
	crashSeed   = flag.Uint64("crash.seed", 1, "seed of TestRandomCrashes")
)

const dataBytes = 256 << 20

// startWritingGuest starts a protected guest whose disk is full of data. The guest keeps writing to
// the first writeRange bytes of the disk.
func startWritingGuest(s *site, guest string, writeRange int64, flags ...string) userDisk {
	s.t.Helper()
	u := userDisk{site: s, guest: guest, format: "raw"}
	image := filepath.Join(s.dir, guest+".raw")
	s.must(lab.WriteRandomBootDisk(image, dataBytes, writeRange))
	u.mustRun(s.A, append([]string{"vm", "create", guest, "--memory", "32M", "--disk", "image=" + image, "--protection", "restart", "--start"}, flags...)...)
	s.must(os.Remove(image))
	s.awaitProtected(s.A, guest)
	return u
}

// awaitRoles waits until the guest runs with its replica in sync, and returns the owner and the
// peer.
func (u userDisk) awaitRoles() (owner, peer *lab.Host) {
	u.t.Helper()
	u.must(lab.Eventually(u.t.Context(), 2*time.Minute, func() error {
		var seen []string
		for _, pair := range [][2]*lab.Host{{u.A, u.B}, {u.B, u.A}} {
			owner, peer = pair[0], pair[1]
			u.startIfGivenUp(owner)
			v, err := owner.API().VM(u.t.Context(), u.guest)
			if err == nil {
				if err = lab.ReplicaSynced(v); err == nil && v.Owner == owner.Name && v.PID != 0 {
					return nil
				}
			}
			seen = append(seen, fmt.Sprintf("%s: %v", owner.Name, err))
		}
		return fmt.Errorf("%s is not protected: %s", u.guest, strings.Join(seen, "; "))
	}))
	return owner, peer
}

// startIfGivenUp starts the guest if it has reached its restart limit.
func (u userDisk) startIfGivenUp(h *lab.Host) {
	if v, err := h.API().VM(u.t.Context(), u.guest); err == nil && strings.Contains(v.Reason, "start it by hand") {
		u.vmctl(h, "vm", "start", u.guest)
	}
}

// awaitHotSet waits until the activity log has recorded a write.
func (u userDisk) awaitHotSet(owner *lab.Host) {
	u.t.Helper()
	u.must(lab.Eventually(u.t.Context(), 30*time.Second, func() error {
		if r := u.show(owner).Replica; r == nil || r.ActivityLog == nil || r.ActivityLog.HotBytes == 0 {
			return fmt.Errorf("no extent is hot: %+v", r)
		}
		return nil
	}))
}

// awaitSnapshotCopies waits until both hosts have every snapshot.
func (u userDisk) awaitSnapshotCopies(owner *lab.Host) {
	u.t.Helper()
	u.must(lab.Eventually(u.t.Context(), time.Minute, func() error {
		all, err := owner.API().Snapshots(u.t.Context(), u.guest)
		for _, snapshot := range all {
			if len(snapshot.Nodes) < 2 {
				return fmt.Errorf("snapshot %s is only on %v", snapshot.Name, snapshot.Nodes)
			}
		}
		return err
	}))
}

func (u userDisk) ledgerPath(h *lab.Host) string {
	return filepath.Join(h.StateDir(), "guests", u.show(h).UUID, "ledger")
}

// awaitSeal waits until the resync metadata (the ledger) stored on h is in the state "idle". Only
// in that state are its fingerprints valid, the entries that identify each image file and its last
// modification.
func (u userDisk) awaitSeal(h *lab.Host) {
	u.t.Helper()
	u.must(lab.Eventually(u.t.Context(), 30*time.Second, func() error {
		if !lab.FileContains(u.ledgerPath(h), "\xa5state\xa4idle") { // msgpack key and value
			return fmt.Errorf("%s has not sealed its images", h.Name)
		}
		return nil
	}))
}

func (u userDisk) imagePath(h *lab.Host) string {
	return filepath.Join(h.StateDir(), "guests", u.show(h).UUID, "disks", "disk0.raw")
}

func (u userDisk) hashFile(path string) string {
	u.t.Helper()
	file, err := os.Open(path)
	u.must(err)
	defer file.Close()
	sum := sha256.New()
	_, err = io.Copy(sum, file)
	u.must(err)
	return fmt.Sprintf("%x", sum.Sum(nil))
}

// compareImages pauses the guest and hashes the whole image on both hosts. It returns the owner's
// hash and, if the hashes differ, a description of the problem.
func (u userDisk) compareImages(owner, peer *lab.Host) (sum, problem string) {
	u.t.Helper()
	u.mustRun(owner, "vm", "pause", u.guest)
	defer u.mustRun(owner, "vm", "unpause", u.guest)
	problem = u.eventually(3*time.Second, func() string {
		if sum = u.hashFile(u.imagePath(owner)); sum != u.hashFile(u.imagePath(peer)) {
			return "the replica differs from the disk"
		}
		return ""
	})
	return sum, problem
}

// lastEvent returns the guest's newest event of the given kind on h.
func (u userDisk) lastEvent(h *lab.Host, kind string) (last api.Event) {
	u.t.Helper()
	u.must(h.API().Events(u.t.Context(), api.EventFilter{}, func(e api.Event) error {
		if e.Kind == kind && e.VM == u.guest {
			last = e
		}
		return nil
	}))
	return last
}

// expectPartialRead runs action and waits until the replica is in sync. It returns a problem if the
// hosts have read more than half the size of the disk, or if the images differ.
func (u userDisk) expectPartialRead(action func()) string {
	u.t.Helper()
	before, err := u.BytesReadPerProcess(u.t.Context())
	u.must(err)
	action()
	owner, peer := u.awaitRoles()
	after, err := u.BytesReadPerProcess(u.t.Context())
	u.must(err)
	if read := after.TotalSince(before); read > dataBytes/2 {
		return fmt.Sprintf("all data was read: %d MiB; %s", read>>20, u.lastEvent(owner, "replica-synced").Message)
	}
	_, problem := u.compareImages(owner, peer)
	return problem
}

// TestResyncReadsWhatChanged checks that the resync after a restart, migration, power cut or
// failover is partial. The guest writes to only 8 MiB of its disk.
func TestResyncReadsWhatChanged(t *testing.T) {
	var u userDisk
	restart := func(h *lab.Host) {
		u.mustRun(h, "vm", "stop", u.guest, "--timeout", "1s")
		u.mustRun(h, "vm", "start", u.guest)
	}
	after := func(action func(owner, peer *lab.Host)) func(*site) string {
		return func(s *site) string {
			if u.site != s {
				u = startWritingGuest(s, "db", 8<<20)
			}
			owner, peer := u.awaitRoles()
			u.awaitHotSet(owner)
			return u.expectPartialRead(func() { action(owner, peer) })
		}
	}
	runFaults(t, formWithLongLeases, []fault{
		{"stop and start", after(func(owner, _ *lab.Host) { restart(owner) })},
		{"migration", after(func(owner, _ *lab.Host) { u.mustRun(owner, "migrate", u.guest) })},
		{"power cut of both hosts", after(func(owner, peer *lab.Host) {
			u.reboot(owner, func() { u.reboot(peer, func() {}) })
		})},
		{"failover", after(func(owner, peer *lab.Host) {
			u.reboot(owner, func() {
				if problem := u.eventually(time.Minute, u.checkRunning(peer, u.guest)); problem != "" {
					u.t.Fatal(problem)
				}
			})
		})},
	})
}

// TestSnapshotsReadWhatChanged checks that snapshots stay incremental across restarts, migration,
// power cuts and failover, and that an exported snapshot matches the disk.
func TestSnapshotsReadWhatChanged(t *testing.T) {
	var u userDisk
	after := func(name string, action func(owner, peer *lab.Host)) fault {
		return fault{name: name, reproduce: func(s *site) string {
			action(u.awaitRoles())
			owner, _ := u.awaitRoles()
			u.awaitHotSet(owner)
			u.awaitSnapshotCopies(owner)
			if problem := u.expectPartialRead(func() { u.mustRun(owner, "snapshot", "create", u.guest, name) }); problem != "" {
				return problem
			}
			u.mustRun(owner, "vm", "pause", u.guest)
			defer u.mustRun(owner, "vm", "unpause", u.guest)
			exported := filepath.Join(s.dir, name+".raw")
			u.mustRun(owner, "snapshot", "create", u.guest, name+"-paused")
			u.mustRun(owner, "export", u.guest, exported+".qcow2", "--snapshot", name+"-paused")
			defer os.Remove(exported + ".qcow2")
			u.runTool("qemu-img", "convert", "-O", "raw", exported+".qcow2", exported)
			defer os.Remove(exported)
			if u.hashFile(exported) != u.hashFile(u.imagePath(owner)) {
				return "the snapshot differs from the disk"
			}
			return ""
		}}
	}
	runFaults(t, func(s *site) {
		formWithLongLeases(s)
		u = startWritingGuest(s, "db", 8<<20)
		u.mustRun(s.A, "snapshot", "create", u.guest, "first")
	}, []fault{
		after("guest", func(owner, _ *lab.Host) {
			u.mustRun(owner, "vm", "stop", u.guest, "--timeout", "1s")
			u.mustRun(owner, "vm", "start", u.guest)
		}),
		after("agent", func(owner, _ *lab.Host) { u.restartAgent(owner, func() {}) }),
		after("migration", func(owner, _ *lab.Host) { u.mustRun(owner, "migrate", u.guest) }),
		after("hosts", func(owner, peer *lab.Host) { u.reboot(owner, func() { u.reboot(peer, func() {}) }) }),
		after("failover", func(owner, peer *lab.Host) {
			u.reboot(owner, func() { _ = u.eventually(time.Minute, u.checkRunning(peer, u.guest)) })
		}),
	})
}

// TestResyncFallsBack checks the fallback to a full resync when an image was edited outside vmctl,
// or when the resync metadata (the ledger) is damaged or belongs to the peer. The event must give
// the reason, and the images must end up identical.
func TestResyncFallsBack(t *testing.T) {
	var u userDisk
	pattern := 0
	edit := func(path string) {
		pattern++
		info, err := os.Stat(path)
		u.must(err)
		u.runTool("qemu-io", "-f", "raw", "-c", fmt.Sprintf("write -P %d 100M 4k", pattern), path)
		u.must(os.Chtimes(path, time.Time{}, info.ModTime()))
	}
	stopped := func(what string, action func()) fault {
		return fault{name: what, reproduce: func(s *site) string {
			u.mustRun(s.A, "vm", "stop", u.guest, "--timeout", "1s")
			u.awaitSeal(s.A)
			u.awaitSeal(s.B)
			action()
			u.mustRun(s.A, "vm", "start", u.guest)
			owner, peer := u.awaitRoles()
			if message := u.lastEvent(owner, "replica-synced").Message; !strings.Contains(message, "because") {
				return "the event gives no reason: " + message
			}
			_, problem := u.compareImages(owner, peer)
			return problem
		}}
	}
	runFaults(t, func(s *site) {
		formWithLongLeases(s)
		u = startWritingGuest(s, "db", 8<<20)
	}, []fault{
		stopped("the disk is edited", func() { edit(u.imagePath(u.A)) }),
		stopped("the replica is edited", func() { edit(u.imagePath(u.B)) }),
		stopped("the replica is edited while its agent is off", func() {
			image := u.imagePath(u.B)
			u.restartAgent(u.B, func() { edit(image) })
		}),
		stopped("the ledger is damaged", func() {
			path := u.ledgerPath(u.A)
			u.restartAgent(u.A, func() { u.must(os.Truncate(path, 40)) })
		}),
		stopped("the ledger is the peer's", func() {
			from, to := u.ledgerPath(u.B), u.ledgerPath(u.A)
			u.restartAgent(u.A, func() { u.runTool("cp", from, to) })
		}),
	})
}

// TestRandomCrashes checks that the replica is identical to the disk after power cuts and process
// kills at random moments, and that at least half of the resyncs are partial. The guest writes to
// more extents than the activity log holds, so extents keep leaving the log. About half of the
// rounds inject a second fault before or during the resync. Host b runs the QEMU that
// VMCTL_NEWER_QEMU names.
func TestRandomCrashes(t *testing.T) {
	if os.Getenv("VMCTL_NEWER_QEMU") == "" {
		t.Fatal("VMCTL_NEWER_QEMU does not name a second QEMU")
	}
	setUp := func(s *site) { formWithLongLeases(s); s.useNewerQEMU(s.B) }
	runFaults(t, setUp, []fault{{name: "the copies are equal", reproduce: func(s *site) string {
		u := startWritingGuest(s, "db", dataBytes/2, "--activity-log", "64M", "--resync-rate", "40M")
		random := rand.New(rand.NewPCG(*crashSeed, 28))
		// These sleeps randomize the moment of a fault; no assertion depends on them.
		wait := func(limit time.Duration) { time.Sleep(time.Duration(random.Int64N(int64(limit)))) }
		id := u.show(s.A).UUID
		faults := []struct {
			name   string
			inject func(owner, peer *lab.Host)
		}{
			{"power cut of the owner", func(owner, _ *lab.Host) { s.reboot(owner, func() { wait(10 * time.Second) }) }},
			{"power cut of the peer", func(_, peer *lab.Host) { s.reboot(peer, func() { wait(3 * time.Second) }) }},
			{"power cut of both", func(owner, peer *lab.Host) {
				s.reboot(peer, func() { wait(time.Second); s.reboot(owner, func() {}) })
			}},
			{"kill of the owner's agent", func(owner, _ *lab.Host) { s.restartAgent(owner, func() { wait(3 * time.Second) }) }},
			{"kill of the peer's agent", func(_, peer *lab.Host) { s.restartAgent(peer, func() { wait(time.Second) }) }},
			{"kill of QEMU", func(_, _ *lab.Host) {
				s.must(lab.Eventually(t.Context(), 2*time.Minute, func() error { // the guest may be restarting, or may have failed over
					for _, h := range []*lab.Host{s.A, s.B} {
						u.startIfGivenUp(h)
						if pid := h.ActiveQEMUPID(t.Context(), id); pid != 0 {
							return syscall.Kill(pid, syscall.SIGKILL)
						}
					}
					return errors.New("no host runs the guest")
				}))
			}},
		}
		var previous string
		partial, checks := 0, 0
		owner, peer := u.awaitRoles()
		for injected := 0; injected < *crashRounds; checks++ {
			var names []string
			var lastFault time.Time
			for range 1 + random.IntN(2) {
				wait(5 * time.Second)
				f := faults[random.IntN(len(faults))]
				lastFault = time.Now()
				f.inject(owner, peer)
				names, injected = append(names, f.name), injected+1
			}
			s.must(lab.Eventually(t.Context(), 2*time.Minute, func() error {
				if owner, peer = u.awaitRoles(); u.lastEvent(owner, "replica-synced").Time.Before(lastFault) {
					return fmt.Errorf("no resync has followed the %s", strings.Join(names, ", then "))
				}
				return nil
			}))
			message := u.lastEvent(owner, "replica-synced").Message
			s.t.Logf("fault %d: %s: %s", injected, strings.Join(names, ", then "), message)
			sum, problem := u.compareImages(owner, peer)
			switch repaired := u.lastEvent(s.A, "replica-repaired").Message + u.lastEvent(s.B, "replica-repaired").Message; {
			case problem != "":
				return problem
			case repaired != "":
				return "a verification has found a difference: " + repaired
			case sum == previous:
				return "the guest does not write"
			}
			if previous = sum; !strings.Contains(message, "all ") {
				partial++
			}
		}
		s.t.Logf("%d of %d resyncs were partial", partial, checks)
		if partial*2 < checks {
			return fmt.Sprintf("only %d of %d resyncs were partial", partial, checks)
		}
		return ""
	}}})
}
