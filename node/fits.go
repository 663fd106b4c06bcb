package node

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/task"
	"vmctl/vm"
)

const (
	// alarmWouldNotFit is active while one node alone could not run the guests of both. This
	// happens after a forced admission or when a node's memory shrinks.
	alarmFit = "would-not-fit"
	fitEvery = time.Second
)

// alarmPeerLacks is active while the peer is missing a prerequisite of a protected guest.
const alarmLacks = "peer-lacks"

// watchFailoverCapacity updates alarmWouldNotFit and alarmPeerLacks until ctx is done. It also
// releases delayed alarms.
func (n *Node) watchFit(ctx context.Context) {
	task.Every(ctx, fitEvery, func() {
		n.early.look(isEarly(n), n.raise)
		if text, known := n.commands.Both().TooTight(); known {
			n.alarms.Set(alarmFit, "", text != "", text)
		}
		said, heard := n.exchange.Said()
		for _, g := range n.guests.List() {
			now, lacks := g.Now(), said.Lacks[g.ID]
			wants := heard != 0 && now.Mine() && now.Running() && now.Record.Spec.Protection.Level != vm.ProtectNone && lacks != ""
			name, text := now.Record.Spec.Name, ""
			if wants {
				text = fmt.Sprintf("%s would not work on the peer: %s", name, lacks)
			}
			n.alarms.Set(alarmLacks, name, wants, text)
		}
	})
}
