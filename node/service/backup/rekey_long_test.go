//go:build long

package backup

import (
	"errors"
	"fmt"
	"net/http/httptest"
	"os"
	"strings"
	"sync"
	"testing"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot/repository"
)

const newKey = "a brand new key"

func (b *fixture) rekey(key string, force bool) error {
	_, err := b.Rekey(b.t.Context(), "nas", api.RekeyOptions{Key: key, Force: force})
	return err
}

func (b *fixture) expectKeyInUse(want string) {
	b.t.Helper()
	if _, key, err := b.repos.openAfresh(b.t.Context(), b.target("nas")); err != nil || key != want {
		b.t.Fatalf("the target opens with %q, want %q: %v", key, want, err)
	}
}

// addSecondDisk mounts a new disk at dir, and returns a function that exchanges the two disks.
func (b *fixture) addSecondDisk(dir string) (swap func()) {
	shelf := b.t.TempDir()
	swap = func() { b.Must(errors.Join(os.Rename(dir, dir+"~"), os.Rename(shelf, dir), os.Rename(dir+"~", shelf))) }
	swap()
	_, err := b.AddPlace(b.t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir})
	b.Must(err)
	return swap
}

func TestRekeyOfABucketUnderABackupAndARestore(t *testing.T) {
	b, buckets := newFixture(t), s3mem.New()
	b.Must(buckets.CreateBucket("shop"))
	server := httptest.NewServer(gofakes3.New(buckets).Server())
	defer server.Close()
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "s3:" + server.URL + "/shop", Key: "key", AccessKey: "a", SecretKey: "s"})
	b.Must(err)
	first, second := snapshotstest.RandomBytes(1, 1<<20), snapshotstest.RandomBytes(2, 3<<20)
	restoring, before := b.backup("nas", b.snapshot("web", "first", first)), b.target("nas")
	snap, rekey := b.snapshot("web", "second", second), sync.OnceValue(func() error { return b.rekey(newKey, false) })
	_, err = b.copyAndRecord(t.Context(), before, snap, func(int64) { _ = rekey() })
	b.expectKeyInUse(newKey)
	b.Must(errors.Join(err, rekey()))
	_, err = b.listTarget(t.Context(), before) // as the retention after that backup does
	b.Must(err)
	b.Must(restoring.store.RestoreDisk(t.Context(), restoring.Key, "disk0", make(memFile, len(first)), func(int) {}))
	startAgent(t, b.Host).expectBackup("nas", snap, second)
}

func TestRekeyOfRotatedDisks(t *testing.T) {
	b := newFixture(t)
	swap := b.addSecondDisk(b.addDirectoryTarget("nas"))
	b.Must(b.rekey(newKey, false))
	swap()
	if view := b.targetStatus(t.Context(), b.target("nas")); view.Reason != "" || !view.EarlierKey {
		t.Errorf("the disk that was away: %+v", view)
	}
	b.Must(b.rekey(newKey, false))
	if view := b.targetStatus(t.Context(), b.target("nas")); view.Reason != "" || view.EarlierKey {
		t.Errorf("after its own change: %+v", view)
	}
}

func TestRekeyOfASharedTarget(t *testing.T) {
	b := newFixture(t)
	dir := b.addDirectoryTarget("nas")
	other, disk := otherSite(t, "leeds", dir), snapshotstest.RandomBytes(1, 1<<20)
	snap := other.snapshot("till", "first", disk)
	other.backup("nas", snap)
	if err := b.rekey(newKey, false); !strings.Contains(fmt.Sprint(err), "cluster leeds") {
		t.Fatalf("without force: %v", err)
	}
	b.Must(b.rekey(newKey, true))
	if err := other.rekey("their own new key", true); !strings.Contains(fmt.Sprint(err), "wrong key") {
		t.Fatalf("with the old key: %v", err)
	}
	_, err := other.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, Key: newKey})
	b.Must(err)
	other.expectBackup("nas", snap, disk)
}

func TestRekeyRecovery(t *testing.T) {
	b := newFixture(t)
	dir := b.addDirectoryTarget("nas")
	swap := b.addSecondDisk(dir)
	r, err := b.repos.get(t.Context(), b.target("nas"))
	b.Must(err)
	expect := func(when string, wantCompleted bool, wantErr error) {
		t.Helper()
		op := operation.As[operation.RekeyParams](operation.Record{Source: "nas", Repository: r.ID(), KeyDigest: keyDigest(newKey)})
		if completed, err := b.recoverRekey(t.Context(), op); completed != wantCompleted || !errors.Is(err, wantErr) {
			t.Fatalf("%s: got %t, %v", when, completed, err)
		}
	}
	expect("before the commit", false, nil)
	b.Must(errors.Join(b.catalog.putKeyFirst(b.target("nas"), newKey), os.Rename(dir, dir+".away")))
	expect("without a disk", false, repository.ErrUnreachable)
	b.Must(os.Rename(dir+".away", dir))
	swap()
	expect("with another disk", false, guest.ErrGaveUp)
	swap()
	b.expectKeyInUse("key")
	expect("after the commit", true, nil)
	b.expectKeyInUse(newKey)
	b.Must(b.rekey(newKey+"2", false))
	expect("after a later change", false, nil)
	b.expectKeyInUse(newKey + "2")
}

func TestRetiredKeyStaysRetired(t *testing.T) {
	b := newFixture(t)
	dir := b.addDirectoryTarget("nas")
	swap, retired := b.addSecondDisk(dir), b.target("nas").Key
	b.Must(b.rekey(newKey, false))
	swap()
	add := func(key string) {
		t.Helper()
		view, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, Key: key})
		if b.Must(err); b.target("nas").Key != newKey || !strings.Contains(fmt.Sprint(view.Warnings), "earlier key") {
			t.Errorf("the key is %q, and the warnings are %q", b.target("nas").Key, view.Warnings)
		}
		b.expectKeyInUse(retired)
	}
	add(retired)
	add(" " + retired)
	b.addSecondDisk(dir)
	b.expectKeyInUse(newKey)
	b.Must(errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o700)))
	add(retired)
}
