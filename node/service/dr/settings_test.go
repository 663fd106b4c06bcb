package dr

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
)

func TestLostSourceIsNotItsDialedNamesake(t *testing.T) {
	withShop(t, func(t *testing.T, hq shop) {
		hq.Must(hq.dr.claims.setEnabled(hq.id, nil))
		hq.holdForLeeds(time.Minute)
		hq.Must(hq.dr.claims.updateProgress(hq.id, func(p *progress) { p.ExpectsSource = true }))
		hq.Must(hq.dr.sources.Set("leeds", nil))
		hq.Must(hq.dr.sites.Set("leeds", &records.DRSite{ID: "another"}))
		hq.WantRefusal(hq.dr.Confirm(t.Context(), hq.id), api.Unsafe, "no longer accepted")

		hq.Must(hq.dr.RemoveSite(t.Context(), "leeds"))
		hq.Must(hq.dr.Confirm(t.Context(), hq.id))
		if site, err := hq.dr.sites.Get("leeds"); site == nil {
			t.Errorf("the dialed site is gone: %v", err)
		}
	})
}
