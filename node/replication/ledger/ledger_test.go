package ledger

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/store/durable"
	"vmctl/store/sparse"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

const testSize = 1 << 30

// testCopy is a ledger with one real image file.
type testCopy struct {
	*Ledger
	t    *testing.T
	opts Options
	size int64
}

func newCopy(t *testing.T) *testCopy {
	dir := t.TempDir()
	c := &testCopy{t: t, size: testSize, opts: Options{
		Dir: dir, ActivityLogFileName: "log", Guest: "g", BootID: "1", Log: slog.New(slog.DiscardHandler),
		ImagePath: func(disk string) string { return filepath.Join(dir, disk) },
	}}
	must(t, os.WriteFile(c.file("d"), []byte("data"), 0o600))
	c.restart()
	return c
}

func (c *testCopy) file(name string) string { return filepath.Join(c.opts.Dir, name) }
func (c *testCopy) restart()                { c.Ledger = Open(c.opts) }
func (c *testCopy) bind() DiskChunkBitmap   { return c.SetDiskSizes(map[string]int64{"d": c.size})["d"] }

// edit modifies the image in place and restores its mtime, as a user could.
func (c *testCopy) edit() {
	before := statSeal(c.file("d"))
	info, err := os.Stat(c.file("d"))
	must(c.t, err)
	for statSeal(c.file("d")) == before { // until the file system's clock has ticked
		must(c.t, errors.Join(os.WriteFile(c.file("d"), []byte("edit"), 0o600), os.Chtimes(c.file("d"), info.ModTime(), info.ModTime())))
	}
}

// connect returns how many bytes a resync would compare, and the reason for a full resync.
func connect(t *testing.T, owner, replica *testCopy) (bytes int64, reason string) {
	t.Helper()
	work := owner.bind()
	_, err := replica.BeginReplicaWrites()
	must(t, err)
	replica.bind()
	match, err := owner.CompareWithReplica(replica.ReplicaResyncState(), false)
	must(t, errors.Join(err, replica.DropGenerationIfMismatched(match.Generation)))
	if work.Union(match.ChunksToResync["d"]); match.Generation == "" {
		work.Add(0, owner.size)
	}
	for span := range work.ByteRanges(owner.size) {
		bytes += span.Len()
	}
	return bytes, match.FullResyncReason
}

func renew(t *testing.T, owner, replica *testCopy) {
	t.Helper()
	generation, err := owner.PrepareGeneration()
	must(t, errors.Join(err, replica.MergeProposedChangedBlocks(owner.ProposeGeneration(generation, nil, false, owner.SnapshotIDsForPartner()))))
	_, err = replica.AcceptGeneration(generation)
	must(t, errors.Join(err, owner.ConfirmGeneration(generation)))
}

// inSync returns a running owner with one hot extent, its replica and its activity log.
func inSync(t *testing.T) (owner, replica *testCopy, log *ActivityLog) {
	owner, replica = newCopy(t), newCopy(t)
	must(t, owner.RecordQEMUStart())
	connect(t, owner, replica)
	log, err := owner.NewActivityLog([]Disk{{"d", testSize}}, testSize)
	must(t, err)
	t.Cleanup(func() { log.Close() })
	log.BeginHotExtentEviction(0, time.Time{})
	must(t, errors.Join(log.EndHotExtentEviction(), log.MarkHot(0, 5<<20, 1)))
	renew(t, owner, replica)
	return owner, replica, log
}

func TestResyncSizeAfterEachEvent(t *testing.T) {
	shutDown := func(owner, replica *testCopy) {
		owner.SetAllWritesRecorded(true)
		must(t, errors.Join(owner.RecordQEMUExit(true), replica.EndReplicaWrites()))
	}
	flip := func(path string) {
		raw, err := os.ReadFile(path)
		must(t, err)
		raw[len(raw)-9] ^= 1
		must(t, os.WriteFile(path, raw, 0o600))
	}
	for _, c := range []struct {
		event  string
		happen func(owner, replica *testCopy)
		bytes  int64
		reason string
	}{
		{"clean stop", shutDown, 0, ""},
		{"crash", func(_, _ *testCopy) {}, ExtentSize, ""},
		{"exit with an unmirrored write", func(o, _ *testCopy) { must(t, o.RecordQEMUExit(true)) }, ExtentSize, ""},
		{"growth", func(o, r *testCopy) { shutDown(o, r); o.size, r.size = 2*testSize, 2*testSize }, testSize, ""},
		{"edit of the disk", func(o, r *testCopy) { shutDown(o, r); o.edit() }, testSize, "modified outside"},
		{"edit of the replica", func(o, r *testCopy) { shutDown(o, r); r.edit() }, testSize, "on the partner, the file of disk d was modified"},
		{"edit by vmctl", func(o, r *testCopy) { shutDown(o, r); o.edit(); must(t, o.UpdateImageFingerprint("d")) }, 0, ""},
		{"edit after a power cut", func(o, _ *testCopy) {
			for o.opts.BootID, o.opts.BootTime = "2", time.Now(); statSeal(o.file("d")).Changed < o.opts.BootTime.UnixNano(); {
				o.edit()
			}
		}, testSize, "modified outside"},
		{"another file", func(o, _ *testCopy) {
			must(t, errors.Join(os.WriteFile(o.file("new"), []byte("data"), 0o600), os.Rename(o.file("new"), o.file("d"))))
		}, testSize, "another file"},
		{"damaged ledger", func(o, _ *testCopy) { flip(o.file(fileName)) }, testSize, "damaged"},
		{"foreign ledger", func(o, _ *testCopy) { o.opts.Guest = "other" }, testSize, "another guest"},
		{"damaged log", func(o, _ *testCopy) { flip(o.file("log")) }, testSize, "activity log is damaged"},
		{"foreign log", func(o, _ *testCopy) {
			other, _, _ := inSync(t)
			must(t, os.Rename(other.file("log"), o.file("log")))
		}, testSize, "another run"},
		{"log removed by the guard", func(o, _ *testCopy) { must(t, os.Remove(o.file("log"))) }, testSize, "no agent served it"},
		{"no filter", func(o, _ *testCopy) { must(t, errors.Join(o.DropActivityLog(), o.Save())) }, testSize, "no activity log"},
		{"replica of the release", func(_, r *testCopy) { must(t, os.Remove(r.file(fileName))) }, testSize, "version without"},
		{"replica of an older generation", func(o, r *testCopy) {
			old, err := os.ReadFile(r.file(fileName))
			renew(t, o, r)
			must(t, errors.Join(err, os.WriteFile(r.file(fileName), old, 0o600)))
		}, testSize, "another generation"},
		{"stream of the release", func(_, r *testCopy) { must(t, r.DropGenerationIfMismatched("")) }, testSize, "version without"},
	} {
		owner, replica, _ := inSync(t)
		c.happen(owner, replica)
		owner.restart()
		replica.restart()
		must(t, owner.RecordQEMUExit(false))
		if bytes, reason := connect(t, owner, replica); bytes != c.bytes || !strings.Contains(reason, c.reason) || c.reason == "" && reason != "" {
			t.Errorf("%s: %d bytes are compared, because %q; want %d, because %q", c.event, bytes, reason, c.bytes, c.reason)
		}
	}
}

func TestUncleanEndNeedsVerification(t *testing.T) {
	owner, replica, _ := inSync(t)
	if replica.restart(); owner.NeedsReplicaVerification() {
		t.Fatal("a clean pair needs a verification")
	}
	connect(t, owner, replica)
	renew(t, owner, replica)
	if owner.restart(); !owner.NeedsReplicaVerification() {
		t.Fatal("the owner lost the record of the replica's unclean shutdown")
	}
	must(t, owner.MarkReplicaVerified())
	if owner.restart(); owner.NeedsReplicaVerification() {
		t.Error("verification is still due after MarkVerified and a restart")
	}
}

func TestFullDiskRemovesLedgerAndLog(t *testing.T) {
	full := false
	owner, replica := newCopy(t), newCopy(t)
	owner.opts.Files.BeforeChange = func(c durable.FileChange) error {
		if full && c.Kind == durable.Write {
			return syscall.ENOSPC
		}
		return nil
	}
	owner.restart()
	connect(t, owner, replica)
	renew(t, owner, replica)
	log, err := owner.NewActivityLog([]Disk{{"d", testSize}}, testSize)
	must(t, err)
	defer log.Close()
	full = true
	must(t, errors.Join(owner.RecordQEMUStart(), log.MarkHot(0, 0, 1)))
	if left, _ := filepath.Glob(owner.file("l*")); len(left) > 0 || !errors.Is(log.Err(), syscall.ENOSPC) {
		t.Errorf("%q are left, and the log's error is %v", left, log.Err())
	}
}

func TestBypassInvalidatesLog(t *testing.T) {
	owner, _, log := inSync(t)
	if must(t, log.RecordMirroredWrite(0, 5<<20, 1)); log.Err() != nil {
		t.Fatal("a write to a hot extent counts as a bypass")
	}
	must(t, log.RecordMirroredWrite(0, 100<<20, 1))
	if _, err := os.Stat(owner.file("log")); err == nil || !errors.Is(log.Err(), errBypassed) {
		t.Errorf("the log was not invalidated by a bypass: %v", log.Err())
	}
}

func TestSequentialWriterGetsReadAhead(t *testing.T) {
	_, _, log := inSync(t)
	must(t, log.MarkHot(0, 2*ExtentSize, 1<<20))
	got, want := slices.Collect(log.TakeNewlyHotExtents()[0].ByteRanges(testSize)), []sparse.Range{{Start: ExtentSize, End: (3 + readAhead) * ExtentSize}}
	if !slices.Equal(got, want) {
		t.Errorf("%v can be unlocked; want %v", got, want)
	}
	log.BeginHotExtentEviction(3*ExtentSize, time.Time{})
	must(t, log.EndHotExtentEviction())
	if hot, _ := log.HotBytes(time.Time{}); hot != 3*ExtentSize {
		t.Errorf("%d bytes are hot after shrinking to three extents", hot)
	}
}

func TestChangedBlocksFollowTheReplica(t *testing.T) {
	owner, replica, _ := inSync(t)
	owner.TrackChangesSinceSnapshot("s", []string{"d"})
	owner.RecordWrite("d", 0, 1)
	must(t, owner.CommitSnapshot("s", nil))
	renew(t, owner, replica)
	replica.RecordWrite("d", 10*ChunkSize, 1)
	must(t, replica.EndReplicaWrites())
	replica.restart()
	if changed, known := replica.ChangedSinceSnapshot("s", "d"); !known || !slices.Equal(chunksOf(changed, testSize), []int64{0, 10}) {
		t.Errorf("chunks %v have changed, known: %t", chunksOf(changed, testSize), known)
	}
	replica.edit()
	if _, known := replica.ChangedSinceSnapshot("s", "d"); known {
		t.Error("the changed blocks are known after an outside edit")
	}
}

func TestRecoveryPointsDisplaceNoSnapshot(t *testing.T) {
	owner, replica, _ := inSync(t)
	owner.TrackChangesSinceSnapshot("backup", []string{"d"})
	must(t, owner.CommitSnapshot("backup", nil))
	for _, id := range []string{"1", "2", "3", "4", "5"} {
		owner.TrackChangesSinceRecoveryPoint(id, []string{"d"})
		must(t, owner.CommitSnapshot(id, nil))
		renew(t, owner, replica)
	}
	owner.restart()
	have := fmt.Sprint(owner.TrackedSnapshotIDs(), owner.SnapshotIDsForPartner(), replica.TrackedSnapshotIDs())
	if have != "[5 4 backup] [backup] [backup]" {
		t.Errorf("the owner tracks and passes on, and the replica tracks %s", have)
	}
}

func TestSealCoversReferencedFiles(t *testing.T) {
	for _, c := range []struct {
		change  string
		apply   func(named *testCopy)
		backing bool
		differs bool
	}{
		{"edit of the data file", (*testCopy).edit, false, true},
		{"new mtime of the backing file", func(n *testCopy) { must(t, os.Chtimes(n.file("d"), time.Time{}, time.Unix(1, 0))) }, true, true},
		{"new mode of the backing file", func(n *testCopy) { must(t, os.Chmod(n.file("d"), 0o644)) }, true, false},
	} {
		image, named := newCopy(t), newCopy(t)
		image.opts.ReferencedFiles = func(string) (data, backing []string) {
			if c.backing {
				return nil, []string{named.file("d")}
			}
			return []string{named.file("d")}, nil
		}
		image.restart()
		image.TrackChangesSinceSnapshot("snapshot", []string{"d"})
		must(t, image.CommitSnapshot("snapshot", nil))
		c.apply(named)
		if _, known := image.ChangedSinceSnapshot("snapshot", "d"); known == c.differs {
			t.Errorf("%s: the changed blocks are known: %t", c.change, known)
		}
	}
}
