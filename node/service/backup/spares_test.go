package backup

import (
	"bytes"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot/repository"
)

func (b *fixture) unplug(target string) (plugIn func()) {
	dir := strings.TrimPrefix(b.target(target).URL, "dir:")
	b.Must(os.Rename(dir, dir+"-away"))
	return func() { b.Must(os.Rename(dir+"-away", dir)) }
}

func TestUnreachableSpareIsNoLoss(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		for _, returns := range []bool{true, false} {
			b := newRotten(t, "usb")
			plugIn := b.unplug("usb")
			read, finish := b.stream()
			lost, err := finish(api.FinishRestoreOptions{AcceptLoss: true})
			if snapshotstest.ErrorCode(err) != api.Unsafe || !strings.Contains(err.Error(), "target usb") {
				t.Fatalf("the restore has lost %v: %v", lost, err)
			}

			var want []api.LostRange
			if returns {
				plugIn()
			} else {
				want = secondMiB
				clear(b.disk[1<<20 : 2<<20])
			}
			lost, err = finish(api.FinishRestoreOptions{AcceptLoss: true, Force: true})
			if err != nil || !slices.Equal(lost, want) || !bytes.Equal(read, b.disk) {
				t.Errorf("the restore has lost %v instead of %v: %v", lost, want, err)
			}
		}
	})
}

func TestNodeThatIsDownMayHaveASpare(t *testing.T) {
	b := startAgent(t, snapshotstest.NewPairedHost(t))
	spares := NewSpares(b.repos, snapshots.NewStores(b.Host.Base, b.Host.DB, b.Local), noSites{})

	_, err := spares.Find(t.Context(), repository.BlockRef{Hash: repository.Hash{1}, Length: 1})
	if errors.Is(err, repository.ErrNotFound) || !strings.Contains(err.Error(), "node b") {
		t.Errorf("the search ends with %v", err)
	}
}
