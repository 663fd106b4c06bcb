package guest

import (
	"testing"
	"time"

	"vmctl/node/state"
)

// TestHangInCephOutlastsAFailedProbe covers a guest that is paused for a full cluster. If the hang were forgotten, the alarm would end,
// and the next outage would move the guest at once to a partner on which it hangs too.
func TestHangInCephOutlastsAFailedProbe(t *testing.T) {
	w, began := newTestGuest(t, "a").sharedStorage.newWatcher(nil), time.Now()
	w.isHanging = true
	w.pausing.Store(true)
	w.guest.SetDiskHealth(state.DiskHealth{SharedLost: rbdHang})
	for _, step := range []struct {
		at            time.Duration
		problem, want string
	}{
		{0, "", rbdHang},
		{time.Second, "no answer", rbdHang},
		{2 * time.Second, "", rbdHang},
		{3 * time.Second, "no answer", rbdHang},
		{3*time.Second + DefaultDiskTimeout, "no answer", "no answer"},
		{4*time.Second + DefaultDiskTimeout, "", rbdHang},
	} {
		got := w.poolOutage(t.Context(), began.Add(step.at), step.problem)
		w.guest.SetDiskHealth(state.DiskHealth{SharedLost: got})
		if got != step.want {
			t.Errorf("after %v, the outage is %q; want %q", step.at, got, step.want)
		}
	}
}
