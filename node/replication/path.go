package replication

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/node/task"
)

// errBetterPath ends a replication link on purpose, so that the next link uses a better network path.
var errBetterPath = errors.New("replication changes to a preferred network path")

const pathCheckInterval = 2 * time.Second

// watchForBetterPath ends the link with errBetterPath once a better path than the one to remote is
// available. It never interrupts a migration. remote is nil until the link is connected.
func (s *Primary) watchForBetterPath(ctx context.Context, remote *atomic.Pointer[net.Addr], endLink func(error)) {
	task.Every(ctx, pathCheckInterval, func() {
		now := s.guest.State()
		migrating := now.Record().Migration != nil || now.MigrationThrottle() != nil || now.LocalState().SwitchoverEpoch == now.Epoch() || now.InPlannedStop()
		if addr := remote.Load(); addr != nil && !migrating && s.host.Peers.HasBetterPath(s.ReplicaNode(), *addr) {
			endLink(errBetterPath)
		}
	})
}

// leavePath prepares for a new link after errBetterPath. The short resync is planned, so it is
// reported like the one after a guest's start, without a warning.
func (s *Primary) leavePath(ctx context.Context, m *state.Machine) {
	s.beginAttempt(state.Connecting)
	if err := s.markOutdated(ctx); err != nil {
		s.guest.Log.Warn("cannot mark the replica as outdated", "error", err)
	}
	s.Output.onReplicaOutdated(m.Epoch)
	s.host.Journal.Record(events.Info, "path-changed", s.guest.Name(), "replication of "+s.guest.Name()+" changes to a preferred network path")
}
