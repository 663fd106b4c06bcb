package guest

import (
	"context"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// FTGuestsByPartner returns the guests with protection ft that should run, by the other node of their pair.
func (a *Manager) FTGuestsByPartner() map[string][]*Guest {
	byPartner := map[string][]*Guest{}
	for _, g := range a.List() {
		now := g.State()
		isFT := now.Record().Spec.Protection.Level == specs.ProtectFT && now.ShouldRun() || now.IsGatedOnOwner()
		if isFT && !now.IsUnseated() && now.Partner() != "" {
			byPartner[now.Partner()] = append(byPartner[now.Partner()], g)
		}
	}
	return byPartner
}

// noteFastFailover records that the guest's old copy may execute until its lease has expired.
func (sta *Starter) noteFastFailover(failover ha.TakeOver) {
	g := sta.guest
	if !failover.Fast || sta.fastFailoverEpoch == failover.Epoch {
		return
	}
	timing := ha.DefaultLeaseTiming()
	timing.Lease = sta.core.LeaseDuration()
	sta.fastFailoverEpoch, sta.oldCopyEndsAt = failover.Epoch, time.Now().Add(timing.LeaseExpiryWait())
	sta.journal.Record(events.Warning, "fast-failover", g.Name(),
		fmt.Sprintf("%s fails over without waiting for its lease, because node %s does not answer", g.Name(), g.State().Partner()))
}

// announceInterval is the time that QEMU's rounds of announcements take.
const announceInterval = time.Second

// announceUntil repeats the announcement of the guest's location until after the given time. A stalled former owner
// may still send frames that the partner had acknowledged, and each teaches the switches the old port.
func (sv *supervisor) announceUntil(ctx context.Context, m *state.Machine, end time.Time) {
	for time.Now().Before(end) {
		if wait.Sleep(ctx, announceInterval); ctx.Err() != nil {
			return
		}
		if err := m.AnnounceSelf(ctx); err != nil {
			sv.guest.Log.Info("cannot announce the guest's new location to the network", "error", err)
		}
	}
}
