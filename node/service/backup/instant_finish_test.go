package backup

import (
	"context"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/snapshots"
)

func TestFinishRestoreOfAGuestThatCannotStart(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		b := newFixture(t)
		g := b.AddGuest("web")
		g.FinishLeftoverQEMUCheck()
		b.Must(g.UpdateRecord(func(r *records.Guest) {
			r.Run = true
			r.InstantRestore = &records.InstantRestore{Target: "nas"}
		}))

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		ir := &InstantRestorer{Base: b.Host.Base, repos: b.repos, spares: NewSpares(b.repos, snapshots.NewStores(b.Host.Base, b.Host.DB, b.Local), noSites{})}
		_, err := ir.FinishRestore(ctx, "web", api.FinishRestoreOptions{}, ignoreWork)
		if err == nil || !strings.Contains(api.AsError(err).Hint, "vmctl vm stop web") {
			t.Errorf("the command does not name the way out: %v", err)
		}
	})
}
