package replication

import (
	"context"
	"os"

	"vmctl/node/pool"
)

// FollowPoolMove gives the guest's files on this node their paths after the move of a pool. A replica in the pool is closed
// and opened again, as by a restart of the agent, so that nothing uses the former path.
func (s *Secondary) FollowPoolMove(ctx context.Context, move pool.Move) error {
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	now := s.guest.State()
	if err := move.Relink(s.guest.Layout.State); err != nil || !move.Changes(now.LocalState()) {
		return err
	}
	reopens := now.Replica() != nil && !now.IsOwner() // a failover keeps the replica that it is promoting
	if reopens {
		s.closeLocked()
	}
	if err := s.guest.UpdateLocalState(move.Apply); err != nil {
		return err
	}

	opened := map[string]os.FileInfo{}
	for path, info := range s.opened {
		opened[move.Path(path)] = info
	}
	s.opened = opened
	if !reopens {
		return nil
	}

	if _, err := s.openLocked(context.WithoutCancel(ctx)); err != nil {
		s.guest.Log.Warn("cannot open the replica in its moved pool; its owner will ask again", "error", err)
	}
	return nil
}
