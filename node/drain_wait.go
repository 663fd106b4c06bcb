package node

import (
	"context"
	"time"

	"vmctl/node/api"
	"vmctl/node/task"
	"vmctl/vm"
)

// Timing of the wait for migrated guests to start on the peer.
const (
	peerStartTimeout      = 30 * time.Second
	peerStartPollInterval = 100 * time.Millisecond
)

// waitForMigratedGuests waits until the named guests run on the peer. It returns the state of each
// guest that is not running by then.
func (n *Node) waitForMigratedGuests(ctx context.Context, names []string) map[string]string {
	if len(names) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, peerStartTimeout)
	defer cancel()
	peers := map[string]*api.Client{}
	defer func() {
		for _, peer := range peers {
			peer.Close()
		}
	}()
	return pollMigratedGuests(ctx, names, func(ctx context.Context, name string) (api.VM, error) {
		g, err := n.guests.Lookup(name)
		if err != nil {
			return api.VM{}, err
		}
		owner := g.OwnerName()
		if peers[owner] == nil {
			peers[owner] = n.peerClient(owner)
		}
		return peers[owner].VM(ctx, name)
	})
}

// pollMigratedGuests polls each guest until it is running, turns out to be stopped on purpose, or
// ctx is done. Running guests are omitted from the result.
func pollMigratedGuests(ctx context.Context, names []string, getVM func(context.Context, string) (api.VM, error)) map[string]string {
	states := map[string]string{}
	for _, name := range names {
		states[name] = api.MovedStarting
		for states[name] == api.MovedStarting && ctx.Err() == nil {
			v, err := getVM(ctx, name)
			switch {
			case err != nil || v.Owner != v.Node:
				task.Sleep(ctx, peerStartPollInterval)
			case !v.Run:
				states[name] = api.MovedStopped
			case v.State == string(vm.StateStopped) || v.State == api.StateUnknown:
				task.Sleep(ctx, peerStartPollInterval)
			default:
				delete(states, name)
			}
		}
	}
	return states
}
