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
	"vmctl/node/e2e/lab"
)

var (
	crashRounds = flag.Int("crash.rounds", 20, "number of power cuts and kills in TestRandomCrashes")
	crashSeed   = flag.Uint64("crash.seed", 1, "seed of TestRandomCrashes")
)

const dataBytes = 256 << 20

// startWritingGuest starts a protected guest whose disk is full of data. The guest keeps writing to
// the first writeRange bytes of the disk.
func withData(s *site, guest string, written int64, flags ...string) userDisk {
	s.t.Helper()
	u := userDisk{site: s, guest: guest, format: "raw"}
	image := filepath.Join(s.dir, guest+".raw")
	s.must(lab.DataDisk(image, dataBytes, written))
	u.do(s.A, append([]string{"vm", "create", guest, "--memory", "32M", "--disk", "image=" + image, "--protection", "restart", "--start"}, flags...)...)
	s.must(os.Remove(image))
	s.protected(s.A, guest)
	return u
}

// awaitRoles waits until the guest runs with its replica in sync, and returns the owner and the
// peer.
func (u userDisk) roles() (owner, peer *lab.Host) {
	u.t.Helper()
	u.must(lab.Eventually(u.t.Context(), 2*time.Minute, func() error {
		var seen []string
		for _, pair := range [][2]*lab.Host{{u.A, u.B}, {u.B, u.A}} {
			owner, peer = pair[0], pair[1]
			u.startIfGivenUp(owner)
			v, err := owner.API().VM(u.t.Context(), u.guest)
			if err == nil {
				if err = lab.Synced(v); err == nil && v.Owner == owner.Name && v.PID != 0 {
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

// awaitHotSet waits until the activity log has recorded a write. It does not wait on a release,
// which has no activity log.
func (u userDisk) awaitHotSet(owner *lab.Host) {
	u.t.Helper()
	u.must(lab.Eventually(u.t.Context(), 30*time.Second, func() error {
		if r := u.show(owner).Replica; !u.released() && (r == nil || r.ActivityLog == nil || r.ActivityLog.HotBytes == 0) {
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
		for _, one := range all {
			if len(one.Nodes) < 2 {
				return fmt.Errorf("snapshot %s is only on %v", one.Name, one.Nodes)
			}
		}
		return err
	}))
}

func (u userDisk) ledger(h *lab.Host) string {
	return filepath.Join(h.StateDir(), "guests", u.show(h).UUID, "ledger")
}

// awaitSeal waits until the stored ledger on h is in the state "idle", the only state in which its
// seals are valid.
func (u userDisk) awaitSeal(h *lab.Host) {
	u.t.Helper()
	u.must(lab.Eventually(u.t.Context(), 30*time.Second, func() error {
		if !lab.Contains(u.ledger(h), "\xa5state\xa4idle") { // msgpack key and value
			return fmt.Errorf("%s has not sealed its images", h.Name)
		}
		return nil
	}))
}

func (u userDisk) image(h *lab.Host) string {
	return filepath.Join(h.StateDir(), "guests", u.show(h).UUID, "disks", "disk0.raw")
}

func (u userDisk) hash(path string) string {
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
// hash, and a problem if the hashes differ.
func (u userDisk) equal(owner, peer *lab.Host) (sum, wrong string) {
	u.t.Helper()
	u.do(owner, "vm", "pause", u.guest)
	defer u.do(owner, "vm", "unpause", u.guest)
	wrong = u.within(3*time.Second, func() string {
		if sum = u.hash(u.image(owner)); sum != u.hash(u.image(peer)) {
			return "the replica differs from the disk"
		}
		return ""
	})
	return sum, wrong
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
func (u userDisk) readsLittle(action func()) string {
	u.t.Helper()
	before, err := u.Reads(u.t.Context())
	u.must(err)
	action()
	owner, peer := u.roles()
	after, err := u.Reads(u.t.Context())
	u.must(err)
	if read := after.Since(before); read > dataBytes/2 {
		return fmt.Sprintf("all data was read: %d MiB; %s", read>>20, u.lastEvent(owner, "replica-synced").Message)
	}
	_, wrong := u.equal(owner, peer)
	return wrong
}

// TestResyncReadsWhatChanged checks that the resync after a restart, migration, power cut or
// failover is partial. The guest writes to only 8 MiB of its disk.
func TestResyncReadsWhatChanged(t *testing.T) {
	const everything = "all data was read"
	var u userDisk
	restart := func(h *lab.Host) {
		u.do(h, "vm", "stop", u.guest, "--timeout", "1s")
		u.do(h, "vm", "start", u.guest)
	}
	after := func(action func(owner, peer *lab.Host)) func(*site) string {
		return func(s *site) string {
			if u.site != s {
				u = withData(s, "db", 8<<20)
			}
			owner, peer := u.roles()
			u.awaitHotSet(owner)
			return u.readsLittle(func() { action(owner, peer) })
		}
	}
	regress(t, formedWithLongLeases, []fault{
		{"stop and start", everything, after(func(owner, _ *lab.Host) { restart(owner) })},
		{"migration", everything, after(func(owner, _ *lab.Host) { u.do(owner, "migrate", u.guest) })},
		{"power cut of both hosts", everything, after(func(owner, peer *lab.Host) {
			u.reboot(owner, func() { u.reboot(peer, func() {}) })
		})},
		{"failover", everything, after(func(owner, peer *lab.Host) {
			u.reboot(owner, func() {
				if wrong := u.within(time.Minute, u.runs(peer, u.guest)); wrong != "" {
					u.t.Fatal(wrong)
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
		return fault{what: name, try: func(s *site) string {
			action(u.roles())
			owner, _ := u.roles()
			u.awaitHotSet(owner)
			u.awaitSnapshotCopies(owner)
			if wrong := u.readsLittle(func() { u.do(owner, "snapshot", "create", u.guest, name) }); wrong != "" {
				return wrong
			}
			u.do(owner, "vm", "pause", u.guest)
			defer u.do(owner, "vm", "unpause", u.guest)
			exported := filepath.Join(s.dir, name+".raw")
			u.do(owner, "snapshot", "create", u.guest, name+"-paused")
			u.do(owner, "export", u.guest, exported+".qcow2", "--snapshot", name+"-paused")
			defer os.Remove(exported + ".qcow2")
			u.tool("qemu-img", "convert", "-O", "raw", exported+".qcow2", exported)
			defer os.Remove(exported)
			if u.hash(exported) != u.hash(u.image(owner)) {
				return "the snapshot differs from the disk"
			}
			return ""
		}}
	}
	provoke(t, today, func(s *site) {
		formedWithLongLeases(s)
		u = withData(s, "db", 8<<20)
		u.do(s.A, "snapshot", "create", u.guest, "first")
	}, []fault{
		after("guest", func(owner, _ *lab.Host) {
			u.do(owner, "vm", "stop", u.guest, "--timeout", "1s")
			u.do(owner, "vm", "start", u.guest)
		}),
		after("agent", func(owner, _ *lab.Host) { u.restart(owner, func() {}) }),
		after("migration", func(owner, _ *lab.Host) { u.do(owner, "migrate", u.guest) }),
		after("hosts", func(owner, peer *lab.Host) { u.reboot(owner, func() { u.reboot(peer, func() {}) }) }),
		after("failover", func(owner, peer *lab.Host) {
			u.reboot(owner, func() { _ = u.within(time.Minute, u.runs(peer, u.guest)) })
		}),
	})
}

// TestResyncFallsBack checks the fallback to a full resync when an image was edited behind the
// ledger's back, or when the ledger is damaged or belongs to the peer. The event must give the
// reason, and the images must end up identical.
func TestResyncFallsBack(t *testing.T) {
	var u userDisk
	pattern := 0
	edit := func(path string) {
		pattern++
		info, err := os.Stat(path)
		u.must(err)
		u.tool("qemu-io", "-f", "raw", "-c", fmt.Sprintf("write -P %d 100M 4k", pattern), path)
		u.must(os.Chtimes(path, time.Time{}, info.ModTime()))
	}
	stopped := func(what string, action func()) fault {
		return fault{what: what, try: func(s *site) string {
			u.do(s.A, "vm", "stop", u.guest, "--timeout", "1s")
			u.awaitSeal(s.A)
			u.awaitSeal(s.B)
			action()
			u.do(s.A, "vm", "start", u.guest)
			owner, peer := u.roles()
			if said := u.lastEvent(owner, "replica-synced").Message; !strings.Contains(said, "because") {
				return "the event gives no reason: " + said
			}
			_, wrong := u.equal(owner, peer)
			return wrong
		}}
	}
	provoke(t, today, func(s *site) {
		formedWithLongLeases(s)
		u = withData(s, "db", 8<<20)
	}, []fault{
		stopped("the disk is edited", func() { edit(u.image(u.A)) }),
		stopped("the replica is edited", func() { edit(u.image(u.B)) }),
		stopped("the replica is edited while its agent is off", func() {
			image := u.image(u.B)
			u.restart(u.B, func() { edit(image) })
		}),
		stopped("the ledger is damaged", func() {
			path := u.ledger(u.A)
			u.restart(u.A, func() { u.must(os.Truncate(path, 40)) })
		}),
		stopped("the ledger is the peer's", func() {
			from, to := u.ledger(u.B), u.ledger(u.A)
			u.restart(u.A, func() { u.tool("cp", from, to) })
		}),
	})
}

// TestRandomCrashes checks that the replica is identical to the disk after power cuts and process
// kills at random moments, and that at least half of the resyncs are partial. The guest writes to
// more than its hot set can cover, so extents keep leaving the activity log. About half of the
// rounds inject a second fault before or during the resync. Host b runs the newer QEMU.
func TestRandomCrashes(t *testing.T) {
	if os.Getenv("VMCTL_NEWER_QEMU") == "" {
		t.Fatal("VMCTL_NEWER_QEMU names no other QEMU")
	}
	provoke(t, today, func(s *site) { formedWithLongLeases(s); s.newer(s.B) }, []fault{{what: "the copies are equal", try: func(s *site) string {
		u := withData(s, "db", dataBytes/2, "--hot-set", "64M", "--resync-rate", "40M")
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
			{"kill of the owner's agent", func(owner, _ *lab.Host) { s.restart(owner, func() { wait(3 * time.Second) }) }},
			{"kill of the peer's agent", func(_, peer *lab.Host) { s.restart(peer, func() { wait(time.Second) }) }},
			{"kill of QEMU", func(_, _ *lab.Host) {
				s.must(lab.Eventually(t.Context(), 2*time.Minute, func() error { // the guest may be restarting, or may have failed over
					for _, h := range []*lab.Host{s.A, s.B} {
						u.startIfGivenUp(h)
						if pid := h.QEMU(t.Context(), id); pid != 0 {
							return syscall.Kill(pid, syscall.SIGKILL)
						}
					}
					return errors.New("no host runs the guest")
				}))
			}},
		}
		var previous string
		partial, checks := 0, 0
		owner, peer := u.roles()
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
				if owner, peer = u.roles(); u.lastEvent(owner, "replica-synced").Time.Before(lastFault) {
					return fmt.Errorf("no resync has followed the %s", strings.Join(names, ", then "))
				}
				return nil
			}))
			said := u.lastEvent(owner, "replica-synced").Message
			s.t.Logf("fault %d: %s: %s", injected, strings.Join(names, ", then "), said)
			sum, wrong := u.equal(owner, peer)
			switch repaired := u.lastEvent(s.A, "replica-repaired").Message + u.lastEvent(s.B, "replica-repaired").Message; {
			case wrong != "":
				return wrong
			case repaired != "":
				return "a verification has found a difference: " + repaired
			case sum == previous:
				return "the guest does not write"
			}
			if previous = sum; !strings.Contains(said, "all ") {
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
