package migration

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/hostnet"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/wait"
)

const (
	uplinkCheckInterval = 500 * time.Millisecond
	// A guest whose migration has failed is tried again after a delay that doubles within this range.
	minUplinkRetry = 2 * time.Second
	maxUplinkRetry = 5 * time.Minute
	// maxUplinkCopies limits the concurrent migrations of guests that have no checkpoint on their partner.
	maxUplinkCopies = 2
)

// RunUplinkEvacuation migrates the running guests that have lost an uplink which their partner still has,
// until ctx is done.
func (m *Migrator) RunUplinkEvacuation(ctx context.Context) {
	var workers sync.WaitGroup
	defer workers.Wait()
	var active sync.Map // holds the UUIDs of the guests that have a worker
	copies := make(chan struct{}, maxUplinkCopies)
	task.Every(ctx, uplinkCheckInterval, func() {
		if len(m.uplinks.Local()) == 0 {
			return
		}
		for _, g := range m.Guests.List() {
			if !m.uplinks.IsCutOff(g) {
				continue
			}
			if _, busy := active.LoadOrStore(g.ID, true); !busy {
				workers.Go(func() {
					defer active.Delete(g.ID)
					m.evacuateCutOffGuest(ctx, g, copies)
				})
			}
		}
	})
}

// evacuateCutOffGuest tries to migrate a guest until it has left this node or has its uplink again.
func (m *Migrator) evacuateCutOffGuest(ctx context.Context, g *guest.Guest, copies chan struct{}) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, uplinkCheckInterval, func() {
			if g.IsOwner() && !m.uplinks.IsCutOff(g) { // after the switchover, the migration must be left to finish
				cancel(errors.New("the guest has its uplink again, or has stopped"))
			}
		})
	})()
	for retry := minUplinkRetry; ctx.Err() == nil && g.IsOwner(); wait.Sleep(ctx, uplinkCheckInterval) {
		if m.uplinks.BridgeToGain(g) == "" || g.Activity().IsMigrating() {
			continue
		}
		if err := m.migrateToUplink(ctx, g, copies); err != nil && ctx.Err() == nil {
			m.Journal.Record(events.Warning, "uplink-migration-failed", g.Name(),
				fmt.Sprintf("%s stays on this node without its uplink; next attempt in %v: %s", g.Name(), retry, events.JoinLines(err.Error())))
			wait.Sleep(ctx, retry)
			retry = min(2*retry, maxUplinkRetry)
		}
	}
}

// migrateToUplink makes one attempt to migrate a guest to its partner, if fresh state from that node
// confirms that the guest gains an uplink there.
func (m *Migrator) migrateToUplink(ctx context.Context, g *guest.Guest, copies chan struct{}) error {
	now := g.State()
	hasCheckpoints := now.Record().Spec.Protection.ResumesOnFailover() && now.Record().Migration == nil && now.ReplicationPhase() == state.Synced
	if !hasCheckpoints {
		select {
		case copies <- struct{}{}:
			defer func() { <-copies }()
		case <-ctx.Done():
			return nil
		}
	}
	syncCtx, cancel := context.WithTimeout(ctx, service.RequestTimeout)
	defer cancel()
	partner := m.Peers.PartnerOf(g.ID)
	if err := m.Peers.SyncWith(syncCtx, partner); err != nil {
		return fmt.Errorf("node %s does not answer: %w", partner, err)
	}
	bridge := m.uplinks.BridgeToGain(g)
	if bridge == "" {
		return nil
	}
	if err := g.Secondary.Shared.CheckCanRelease(ctx); err != nil { // the guest's disk watcher restarts it on the partner instead
		return err
	}
	local := m.uplinks.Local()
	m.Journal.Record(events.Warning, "uplink-migration", g.Name(),
		fmt.Sprintf("migrating %s to %s, because %s", g.Name(), partner, hostnet.UplinkText(bridge, local[bridge])))
	return m.evacuate(ctx, g, func(api.Migration) {})
}
