package ledger

import (
	"strings"
	"testing"
	"time"
)

// withImage makes a copy's image look like the fingerprint that the result points to.
func (c *testCopy) withImage(image ImageFingerprint) *ImageFingerprint {
	c.opts.Stat = func(string) ImageFingerprint { return image }
	c.restart()
	return &image
}

func (c *testCopy) reboot() {
	c.opts.BootID += "+"
	c.opts.BootTime = time.Now().Add(time.Hour)
	c.restart()
}

func TestRollbackAfterACrashIsAnAlteration(t *testing.T) {
	const snapshotted, flushed, written = 100, 200, 300
	crashes := map[string]func(*testCopy){"power cut": (*testCopy).reboot, "QEMU is killed": func(*testCopy) {}}

	for name, crash := range crashes {
		for changed, isAltered := range map[int64]bool{snapshotted: true, flushed: false, written: false} {
			owner, replica := newCopy(t), newCopy(t)
			image := owner.withImage(ImageFingerprint{File: "image", Changed: snapshotted})
			must(t, owner.RecordQEMUStart())
			connect(t, owner, replica)
			image.Changed = flushed
			must(t, owner.FlushImages())
			renew(t, owner, replica)

			image.Changed = changed
			crash(owner)
			must(t, owner.RecordQEMUExit(false))
			if (owner.LastAlteration() != 0) != isAltered || strings.Contains(owner.Reason, "rolled back") != isAltered {
				t.Errorf("%s, and the image is from %d: the alteration is %d: %s", name, changed, owner.LastAlteration(), owner.Reason)
			}
		}
	}
}

func TestMergeOfAThinSnapshotIsAnAlteration(t *testing.T) {
	for name, c := range map[string]struct {
		before, after string
		isAltered     bool
	}{
		"merged":                       {"1", "2", true},
		"unchanged":                    {"1", "1", false},
		"sealed by an earlier release": {"", "1", false},
		"the pool does not answer":     {"1", "", false},
	} {
		for _, isShutDown := range []bool{true, false} {
			owner, replica := newCopy(t), newCopy(t)
			volume := owner.withImage(ImageFingerprint{File: "volume", Changed: deviceUnwritten, ThinID: c.before})
			must(t, owner.RecordQEMUStart())
			connect(t, owner, replica)
			renew(t, owner, replica)
			if isShutDown {
				owner.SetAllWritesRecorded(true)
				must(t, owner.RecordQEMUExit(true))
			}

			volume.ThinID = c.after
			owner.reboot()
			owner.InvalidateModifiedImages()
			isForgotten := owner.disks["d"] == nil
			if (owner.LastAlteration() != 0) != c.isAltered || isForgotten != c.isAltered {
				t.Errorf("%s, shut down %t: the alteration is %d; all is compared: %t", name, isShutDown, owner.LastAlteration(), isForgotten)
			}

			volume.ThinID = "3"
			owner.InvalidateModifiedImages()
			if owner.LastAlteration() == 0 {
				t.Errorf("%s, shut down %t: a later merge goes unnoticed", name, isShutDown)
			}
		}
	}
}

func TestEditAfterACrashIsWantedOnceTheGuestHasStarted(t *testing.T) {
	for _, isShutDown := range []bool{true, false} {
		owner, replica := newCopy(t), newCopy(t)
		owner.withImage(ImageFingerprint{File: "device", Changed: deviceUnwritten})
		must(t, owner.RecordQEMUStart())
		connect(t, owner, replica)
		renew(t, owner, replica)
		if isShutDown {
			owner.SetAllWritesRecorded(true)
			must(t, owner.RecordQEMUExit(true))
		}

		owner.opts.ImagePath = func(string) string { return "/dev/disk/by-id/wwn-1" }
		for boot := range 2 {
			owner.reboot()
			must(t, owner.RecordQEMUExit(false))
			if !owner.MayHaveUnnoticedEdit() || owner.MayHaveWantedEdit() != isShutDown {
				t.Errorf("shut down %t, boot %d: an edit is possible: %t, and wanted: %t",
					isShutDown, boot, owner.MayHaveUnnoticedEdit(), owner.MayHaveWantedEdit())
			}
		}

		must(t, owner.RecordQEMUStart())
		owner.reboot()
		if !owner.MayHaveWantedEdit() {
			t.Errorf("shut down %t: a second crash hides an edit that the guest has seen", isShutDown)
		}
	}
}

func TestClockThatIsSetBackIsNoRollback(t *testing.T) {
	owner, replica := newCopy(t), newCopy(t)
	image := owner.withImage(ImageFingerprint{File: "image", Changed: 200})
	must(t, owner.RecordQEMUStart())
	connect(t, owner, replica)
	must(t, owner.FlushImages())

	image.Changed = 100
	owner.SetAllWritesRecorded(true)
	must(t, owner.RecordQEMUExit(true))
	if owner.LastAlteration() != 0 {
		t.Errorf("a clean shutdown counts as an alteration: %s", owner.Reason)
	}
}

func TestSnapshotAfterAnUnobservedExitReadsEverything(t *testing.T) {
	for _, hasRebooted := range []bool{false, true} {
		owner, _, _ := inSync(t)
		owner.TrackChangesSinceSnapshot("backup", []string{"d"})
		must(t, owner.CommitSnapshot("backup", nil))

		if hasRebooted {
			owner.reboot()
		}
		owner.restart()
		must(t, owner.RecordUnobservedQEMUExit())
		owner.restart()
		if _, isTracked := owner.ChangedSinceSnapshot("backup", "d"); isTracked != hasRebooted {
			t.Errorf("rebooted: %t; the next snapshot is incremental: %t", hasRebooted, isTracked)
		}
	}
}

func TestUsersDeviceIsNotTrustedAfterAReboot(t *testing.T) {
	for path, isTrusted := range map[string]bool{"/dev/disk/by-id/wwn-1": false, "/srv/disk.raw": true} {
		owner, replica := newCopy(t), newCopy(t)
		owner.withImage(ImageFingerprint{File: "device", Changed: deviceUnwritten})
		must(t, owner.RecordQEMUStart())
		connect(t, owner, replica)
		renew(t, owner, replica)
		owner.TrackChangesSinceSnapshot("backup", []string{"d"})
		must(t, owner.CommitSnapshot("backup", nil))
		owner.SetAllWritesRecorded(true)
		must(t, owner.RecordQEMUExit(true))

		owner.opts.ImagePath = func(string) string { return path }
		owner.restart()
		if owner.NeedsReplicaVerification() {
			t.Errorf("%s is verified after a restart of the agent", path)
		}

		owner.reboot()
		_, isTracked := owner.ChangedSinceSnapshot("backup", "d")
		if owner.NeedsReplicaVerification() == isTrusted || isTracked != isTrusted {
			t.Errorf("%s: a verification is due: %v; the next backup is incremental: %v", path, owner.NeedsReplicaVerification(), isTracked)
		}

		must(t, owner.RecordQEMUStart())
		owner.restart()
		mayBeEdited := owner.MayHaveUnnoticedEdit()
		must(t, owner.MarkReplicaVerified())
		if mayBeEdited == isTrusted || owner.MayHaveUnnoticedEdit() {
			t.Errorf("%s may be edited: %t; after a verification: %t", path, mayBeEdited, owner.MayHaveUnnoticedEdit())
		}
	}
}

func TestCrashOfTheOwnerLastsUntilTheResync(t *testing.T) {
	owner, _, _ := inSync(t)
	owner.restart()
	if owner.UnresyncedCrash() != 0 {
		t.Error("a restart of the agent counts as a crash")
	}

	owner.reboot()
	must(t, owner.RecordQEMUStart())
	number := owner.UnresyncedCrash()
	owner.reboot()
	if number < FirstAlteration || owner.UnresyncedCrash() != number {
		t.Errorf("the crash has the number %d, and after another %d", number, owner.UnresyncedCrash())
	}

	must(t, owner.RecordQEMUExit(false))
	must(t, owner.MarkResynced())
	owner.reboot()
	if owner.UnresyncedCrash() != 0 {
		t.Error("the crash outlasts the resync")
	}
}
