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
	startsBound = 30 * time.Second
	startsLook  = 100 * time.Millisecond
)

// waitForMigratedGuests waits until the named guests run on the peer. It returns the state of each
// guest that is not running by then.
func (n *Node) awaitMoved(ctx context.Context, moved []string) map[string]string {
	if len(moved) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, startsBound)
	defer cancel()
	peer := n.peerClient()
	defer peer.Close()
	return movedStates(ctx, moved, peer.VM)
}

// pollMigratedGuests polls each guest until it is running, turns out to be stopped on purpose, or
// ctx is done. Running guests are omitted from the result.
func movedStates(ctx context.Context, moved []string, ask func(context.Context, string) (api.VM, error)) map[string]string {
	states := map[string]string{}
	for _, name := range moved {
		states[name] = api.MovedStarting
		for states[name] == api.MovedStarting && ctx.Err() == nil {
			v, err := ask(ctx, name)
			switch {
			case err != nil || v.Owner != v.Node:
				task.Pause(ctx, startsLook)
			case !v.Run:
				states[name] = api.MovedStopped
			case v.State == string(vm.StateStopped) || v.State == api.StateUnknown:
				task.Pause(ctx, startsLook)
			default:
				delete(states, name)
			}
		}
	}
	return states
}
