package service

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/hostnet"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
)

const (
	uplinkCheckInterval = 500 * time.Millisecond
	// A guest whose migration has failed is tried again after a delay that doubles within this range.
	minUplinkRetry = 2 * time.Second
	maxUplinkRetry = 5 * time.Minute
	// maxUplinkCopies limits the concurrent migrations of guests that have no checkpoint on the peer.
	maxUplinkCopies = 2
)

// RunUplinkEvacuation migrates the running guests that have lost an uplink which the peer still has,
// until ctx is done.
func (m *Migrator) RunUplinkEvacuation(ctx context.Context) {
	var workers sync.WaitGroup
	defer workers.Wait()
	var active sync.Map // holds the UUIDs of the guests that have a worker
	copies := make(chan struct{}, maxUplinkCopies)
	task.Every(ctx, uplinkCheckInterval, func() {
		if local, _ := m.Commands.Uplinks.States(); len(local) == 0 {
			return
		}
		for _, g := range m.Commands.Guests.List() {
			if !m.Commands.isCutOff(g) {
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

// isCutOff reports whether the guest runs on this node and has lost an uplink.
func (c *GuestCommands) isCutOff(g *guest.Guest) bool {
	local, _ := c.Uplinks.States()
	now := g.State()
	return now.Lifecycle() == state.Running && local.FirstLost(now.Record().Spec.Bridges()) != ""
}

// uplinkToGain returns the bridge for whose sake the guest should migrate to the peer now, or "".
func (c *GuestCommands) uplinkToGain(g *guest.Guest) string {
	local, _ := c.Uplinks.States()
	peer, _ := c.RecordSyncer.PeerInfo(c.partnerOf(g.ID))
	if !peer.WatchesUplinks || peer.MissingPrerequisites[g.ID] != "" || c.Peer.CheckAcceptsGuests(c.partnerOf(g.ID)) != nil || !c.Core.IsReachable(c.partnerOf(g.ID)) || c.divergedAtRiskOnPeer(g) != "" {
		return ""
	}
	return scheduler.BetterOnPeer(g.Spec().Bridges(), local, peer.Uplinks)
}

// divergedAtRiskOnPeer describes the acknowledged writes that a migration would make unrecoverable, or
// returns "".
func (c *GuestCommands) divergedAtRiskOnPeer(g *guest.Guest) string {
	peer := c.partnerOf(g.ID)
	return strings.Join(divergedAtRisk(g.Name(), peer, c.Peer.DivergedDisks(peer, g.ID)), "; ")
}

// evacuateCutOffGuest tries to migrate a guest until it has left this node or has its uplink again.
func (m *Migrator) evacuateCutOffGuest(ctx context.Context, g *guest.Guest, copies chan struct{}) {
	c := m.Commands
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, uplinkCheckInterval, func() {
			if g.IsOwner() && !c.isCutOff(g) { // after the switchover, the migration must be left to finish
				cancel(errors.New("the guest has its uplink again, or has stopped"))
			}
		})
	})()
	for retry := minUplinkRetry; ctx.Err() == nil && g.IsOwner(); task.Sleep(ctx, uplinkCheckInterval) {
		if c.uplinkToGain(g) == "" || m.Commands.isMigrating(g.ID) {
			continue
		}
		if err := m.migrateToUplink(ctx, g, copies); err != nil && ctx.Err() == nil {
			c.Journal.Record(events.Warning, "uplink-migration-failed", g.Name(), fmt.Sprintf("%s stays on this node without its uplink; next attempt in %v: %s", g.Name(), retry, events.JoinLines(err.Error())))
			task.Sleep(ctx, retry)
			retry = min(2*retry, maxUplinkRetry)
		}
	}
}

// migrateToUplink makes one attempt to migrate a guest to the peer, if fresh state from the peer
// confirms that the guest gains an uplink there.
func (m *Migrator) migrateToUplink(ctx context.Context, g *guest.Guest, copies chan struct{}) error {
	c, now := m.Commands, g.State()
	hasCheckpoints := now.Record().Spec.Protection.ResumesOnFailover() && now.Record().Migration == nil && now.ReplicationPhase() == state.Synced
	if !hasCheckpoints {
		select {
		case copies <- struct{}{}:
			defer func() { <-copies }()
		case <-ctx.Done():
			return nil
		}
	}
	syncCtx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	peer := c.Members.PartnerOf(g.ID)
	if err := c.RecordSyncer.SyncWith(syncCtx, peer); err != nil {
		return fmt.Errorf("node %s does not answer: %w", peer, err)
	}
	bridge := c.uplinkToGain(g)
	if bridge == "" {
		return nil
	}
	if err := g.Secondary.CheckCanRelease(ctx); err != nil { // the guest's disk watcher restarts it on the peer instead
		return err
	}
	local, _ := c.Uplinks.States()
	c.Journal.Record(events.Warning, "uplink-migration", g.Name(), fmt.Sprintf("migrating %s to %s, because %s", g.Name(), peer, hostnet.UplinkText(bridge, local[bridge])))
	return m.Evacuate(ctx, g, func(api.Migration) {})
}

// peerUplinkLoss describes an uplink of the guest that the peer has lost, or returns "".
func (c *GuestCommands) peerUplinkLoss(spec vm.Spec) string {
	peer, _ := c.RecordSyncer.PeerInfo(c.partnerOf(spec.UUID))
	if bridge := peer.Uplinks.FirstLost(spec.Bridges()); bridge != "" {
		return hostnet.UplinkText(bridge, peer.Uplinks[bridge])
	}
	return ""
}

// CheckKeepsUplinks returns an error if the running guest would lose an uplink on the peer.
func (c *GuestCommands) CheckKeepsUplinks(g *guest.Guest) error {
	local, _ := c.Uplinks.States()
	peer, _ := c.RecordSyncer.PeerInfo(c.partnerOf(g.ID))
	for _, bridge := range g.Spec().Bridges() {
		if there := peer.Uplinks[bridge]; g.IsRunning() && there.Lost && !there.Up && !local[bridge].Lost {
			return fmt.Errorf("it would be unreachable on node %s, where %s", c.Members.PartnerOf(g.ID), hostnet.UplinkText(bridge, there))
		}
	}
	return nil
}

// uplinkNote explains why a guest that has lost an uplink is still on this node, or returns "".
func (c *GuestCommands) uplinkNote(g *guest.Guest) string {
	if !c.isCutOff(g) {
		return ""
	}
	local, _ := c.Uplinks.States()
	bridge := local.FirstLost(g.Spec().Bridges())
	if reason := c.uplinkEvacuationBlocker(g); reason != "" {
		return fmt.Sprintf("%s; %s stays here, because %s", hostnet.UplinkText(bridge, local[bridge]), g.Name(), reason)
	}
	return fmt.Sprintf("%s; %s is being migrated to %s", hostnet.UplinkText(bridge, local[bridge]), g.Name(), c.Members.PartnerOf(g.ID))
}

// uplinkEvacuationBlocker returns why the guest would not migrate if it lost an uplink, or "".
func (c *GuestCommands) uplinkEvacuationBlocker(g *guest.Guest) string {
	name := c.Members.PartnerOf(g.ID)
	peer, _ := c.RecordSyncer.PeerInfo(name)
	switch {
	case c.uplinkToGain(g) != "":
		return ""
	case name == "" || !c.Core.IsReachable(name):
		return "no other node is reachable"
	case !peer.WatchesUplinks:
		return fmt.Sprintf("node %s runs an older vmctl, which does not report its uplinks", name)
	case peer.MissingPrerequisites[g.ID] != "":
		return fmt.Sprintf("it would not work on node %s: %s", name, peer.MissingPrerequisites[g.ID])
	case c.divergedAtRiskOnPeer(g) != "":
		return c.divergedAtRiskOnPeer(g)
	}
	if err := c.Peer.CheckAcceptsGuests(name); err != nil {
		return err.Error()
	}
	if bridge := scheduler.WorseOnPeer(g.Spec().Bridges(), nil, peer.Uplinks); bridge != "" {
		return fmt.Sprintf("on node %s, %s", name, hostnet.UplinkText(bridge, peer.Uplinks[bridge]))
	}
	return ""
}

// ViewUplinks describes the uplinks of the given bridges for the API.
func ViewUplinks(bridges []string, states scheduler.Uplinks) (view []api.Uplink) {
	byName := map[string]api.Uplink{}
	for _, bridge := range bridges {
		uplink := api.Uplink{Bridge: bridge, Up: !states[bridge].Lost}
		if !uplink.Up {
			uplink.Reason = states[bridge].Reason
		}
		byName[bridge] = uplink
	}
	for _, bridge := range slices.Sorted(maps.Keys(byName)) {
		view = append(view, byName[bridge])
	}
	return view
}
