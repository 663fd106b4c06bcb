//go:build long

package snapshot

import (
	"context"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/snapshot/repository"
)

// TestReadAfterLongOutage checks that an attempt to read still has a usable, finite timeout after
// many failures.
func TestReadAfterALongAbsence(t *testing.T) {
	l := &lent{t: t, place: filepath.Join(t.TempDir(), "place")}
	l.keep()
	synctest.Test(t, func(t *testing.T) {
		ctx, end := context.WithTimeout(t.Context(), 10*time.Minute)
		defer end()
		tries := 0
		loan := &Loan{Disk: Disk{"disk0", size}, Key: l.key, Waits: func(error) {}}
		loan.Shelf = func(ctx context.Context) (*Shelf, error) {
			if tries++; tries < 100 {
				return nil, repository.ErrAway
			}
			if tries == 100 { // simulate a dead connection
				<-ctx.Done()
			}
			opened, err := repository.Open(ctx, &repository.Directory{Path: l.place}, repository.Options{})
			return NewShelf(opened), err
		}
		loan.Lend(ctx)
		if _, err := loan.ReadAt(make([]byte, 10), 0); err != nil {
			t.Errorf("after %d tries: %v", tries, err)
		}
	})
}
