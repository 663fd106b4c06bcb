package backup

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/snapshot/repository/damagetest"
	"vmctl/store/bubbletest"
	"vmctl/store/sparse"
)

type noSites struct{}

func (noSites) OpenedStores() map[string]*snapshot.Store { return nil }

func (noSites) ReadSpare(context.Context, repository.BlockRef) ([]byte, error) {
	return nil, repository.ErrNotFound
}

// rotten is a node whose backup in the target nas and whose snapshot have both lost the second of three MiB.
type rotten struct {
	*fixture
	repairer *Repairer
	dir      string
	found    storedBackup
	disk     []byte
}

var secondMiB = []api.LostRange{{Part: "disk0", Offset: 1 << 20, Length: 1 << 20}}

func newRotten(t *testing.T, intactTargets ...string) rotten {
	b := rotten{fixture: newFixture(t), disk: snapshotstest.RandomBytes(1, 3<<20)}
	b.repairer = NewRepairer(b.Targets, NewSpares(b.repos, snapshots.NewStores(b.Host.Base, b.Host.DB, b.Local), noSites{}))
	b.FindSpare = b.repairer.spares.Find
	b.dir = b.addDirectoryTarget("nas")
	snap := b.snapshot("web", "first", b.disk)
	b.found = b.backup("nas", snap)
	for _, name := range intactTargets {
		b.addDirectoryTarget(name)
		b.backup(name, snap)
	}

	damagetest.RotLargestPack(t, b.dir)
	damagetest.RotLargestPack(t, filepath.Join(b.Host.StateDir, "snapshots"))
	b.Local.Opened().Repository().DropCache()
	return b
}

func TestDamageIsRepairedFromAnotherTarget(t *testing.T) {
	b := newRotten(t, "usb")
	b.expectBackup("nas", b.found.Snapshot, b.disk)

	for _, name := range []string{"nas", localStoreName} {
		r := b.repairer.opened()[name]
		if !r.NeedsCheck() || !b.repairer.repair(t.Context(), name) {
			t.Errorf("store %q was not repaired: %s", name, b.repairer.problemText())
		}
	}
	_, err := b.found.store.Verify(t.Context(), b.found.Key)
	b.Must(err)
}

func TestLostBlocksAreReportedAndSalvaged(t *testing.T) {
	b := newRotten(t)
	salvaged, lost, err := b.fetchOrSalvage(t.Context(), b.found, api.BackupRestoreOptions{AcceptLoss: true}, ignoreProgress)
	b.Must(err)
	read := make(memFile, len(b.disk))
	b.Must(b.Local.Opened().RestoreDisk(t.Context(), salvaged.Key, "disk0", read, func(int) {}))
	clear(b.disk[1<<20 : 2<<20])
	if !slices.Equal(lost, secondMiB) || !bytes.Equal(read, b.disk) || salvaged.ID == b.found.ID {
		t.Errorf("snapshot %s has lost %v", salvaged.ID, lost)
	}

	if b.repairer.repair(t.Context(), "nas") || !strings.Contains(b.repairer.problemText(), b.found.ID) {
		t.Errorf("the alarm says %q", b.repairer.problemText())
	}
	good, err := b.catalog.goodBackups([]storedBackup{b.found})
	if err != nil || len(good) > 0 {
		t.Errorf("the backup still counts as good: %v", err)
	}
}

// stream begins an instant restore that reads the disk as QEMU would. finish runs the command.
func (b rotten) stream() (read []byte, finish func(api.FinishRestoreOptions) ([]api.LostRange, error)) {
	ctx := b.t.Context()
	g := b.AddGuest("web")
	from := snapshots.StreamFrom(b.found.Snapshot, "nas")
	b.Must(g.UpdateRecord(func(r *records.Guest) { r.InstantRestore = from }))
	ir := &InstantRestorer{Base: b.Host.Base, repos: b.repos, spares: b.repairer.spares}
	disks, end := ir.beginServing(g, *from, func(string, error) {})
	disks[0].NBDExports(ctx)

	read = make([]byte, len(b.disk))
	go func() {
		defer end()
		_, err := disks[0].ReadAt(read, 0)
		if err == nil {
			_ = g.UpdateRecord(func(r *records.Guest) { r.InstantRestore = nil })
		}
	}()
	synctest.Wait()
	return read, func(o api.FinishRestoreOptions) ([]api.LostRange, error) {
		work, err := ir.FinishRestore(ctx, "web", o, ignoreWork)
		return work.Lost, err
	}
}

// inBubble first opens a repository outside, because all repositories share their coders, which have channels.
func inBubble(t *testing.T, test func(*testing.T)) {
	b := newRotten(t)
	b.expectBackup("nas", b.backup("nas", b.snapshot("db", "first", bytes.Repeat([]byte{1}, 4096))).Snapshot, bytes.Repeat([]byte{1}, 4096))
	bubbletest.Test(t, test)
}

func TestFinishRestore(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		b := newRotten(t)
		read, finish := b.stream()
		_, err := finish(api.FinishRestoreOptions{})
		if err == nil || !strings.Contains(api.AsError(err).Hint, "--accept-loss") {
			t.Fatalf("without accepting a loss: %v", err)
		}

		lost, err := finish(api.FinishRestoreOptions{AcceptLoss: true})
		clear(b.disk[1<<20 : 2<<20])
		if err != nil || !slices.Equal(lost, secondMiB) || !bytes.Equal(read, b.disk) {
			t.Errorf("the restore has lost %v: %v", lost, err)
		}
	})
}

func TestFinishRestoreWithoutItsTarget(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		b := newRotten(t, "usb")
		b.Must(os.RemoveAll(b.dir))
		read, finish := b.stream()
		lost, err := finish(api.FinishRestoreOptions{AcceptLoss: true, Force: true})
		if err != nil || len(lost) > 0 || !bytes.Equal(read, b.disk) {
			t.Errorf("despite a copy, the restore has lost %v: %v", lost, err)
		}

		b = newRotten(t)
		b.Must(os.RemoveAll(b.dir))
		b.corrupt(b.Host.StateDir, "snapshots/snapshots/*")
		_, finish = b.stream()
		_, err = finish(api.FinishRestoreOptions{AcceptLoss: true})
		if snapshotstest.ErrorCode(err) != api.Unsafe {
			t.Fatalf("an outage counts as a loss: %v", err)
		}
		lost, err = finish(api.FinishRestoreOptions{AcceptLoss: true, Force: true})
		if err != nil || !slices.Equal(lost, []api.LostRange{{Part: "disk0", Length: 3 << 20}}) {
			t.Errorf("the restore has lost %v: %v", lost, err)
		}
	})
}

func TestJoinNearest(t *testing.T) {
	joined := joinNearest(sparse.Ranges{sparse.Between(0, 1), sparse.Between(5, 6), sparse.Between(7, 8)}, 2)
	if !slices.Equal(joined, sparse.Ranges{sparse.Between(0, 1), sparse.Between(5, 8)}) {
		t.Errorf("the ranges are %v", joined)
	}
}
