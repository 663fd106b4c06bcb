package service

import (
	"context"
	"slices"
	"sync"
	"time"
)

// partnerOf returns the other node of a guest's pair; see cluster.Members.PartnerOf.
func (c *GuestCommands) partnerOf(uuid string) string { return c.Members.PartnerOf(uuid) }

// SeatPartner implements cluster.Members.PartnerOf in a grown cluster.
func (c *GuestCommands) SeatPartner(uuid string) string {
	if claimed, ok := c.claims.Load(uuid); ok {
		return claimed.(claim).partner
	}
	if g := c.Guests.Get(uuid); g != nil {
		return g.State().Partner()
	}
	return ""
}

// ReachablePeers returns the other nodes that answer.
func (c *GuestCommands) ReachablePeers() []string {
	return slices.DeleteFunc(c.Members.Peers(), func(node string) bool { return !c.Core.IsReachable(node) })
}

// askAll calls ask for all nodes at once, and returns the answers in the same order. It omits the
// nodes for which ask fails.
func askAll[T any](nodes []string, ask func(node string) (T, error)) (answers []T) {
	all, failed := make([]T, len(nodes)), make([]error, len(nodes))
	var calls sync.WaitGroup
	for i, node := range nodes {
		calls.Go(func() { all[i], failed[i] = ask(node) })
	}
	calls.Wait()
	for i, answer := range all {
		if failed[i] == nil {
			answers = append(answers, answer)
		}
	}
	return answers
}

// SyncWithPeers exchanges records and state with all reachable nodes, and returns those with which
// that worked. The others catch up in the background.
func (c *GuestCommands) SyncWithPeers(ctx context.Context) (synced []string) {
	return c.syncWithPeersWithin(ctx, requestTimeout)
}

// thoroughSyncTimeout is for syncs whose result a check depends on, such as that for a duplicate name.
const thoroughSyncTimeout = 20 * time.Second

func (c *GuestCommands) syncWithPeersWithin(ctx context.Context, timeout time.Duration) (synced []string) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return askAll(c.ReachablePeers(), func(node string) (string, error) {
		err := c.RecordSyncer.SyncWith(ctx, node)
		if err != nil {
			c.Log.Info("cannot exchange the list of guests with a peer", "node", node, "error", err)
			c.RecordSyncer.TriggerSyncWith(node)
		}
		return node, err
	})
}
