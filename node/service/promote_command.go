package service

import (
	"context"
	"strings"

	"vmctl/node/guest"
)

// AcceptLossFlag completes the command line that promotes a damaged replica.
const AcceptLossFlag = " --accept-loss"

// PromoteCommandFor returns the command line that promotes this node's copy of a guest.
func (b *Base) PromoteCommandFor(ctx context.Context, g *guest.Guest) string {
	if g.Secondary.DamageToAccept(ctx) != nil {
		return PromoteCommandLine(g.Name()) + AcceptLossFlag
	}
	return PromoteCommandLine(g.Name())
}

// PromoteCommandOn returns the command line that promotes the given node's copy of a guest, on any node.
func (b *Base) PromoteCommandOn(node string, g *guest.Guest) string {
	command := PromoteCommandLine(g.Name())
	if node == b.Node {
		command = b.PromoteCommandFor(context.Background(), g)
	} else if b.Peers.Info(node).Fallbacks[g.ID].Damage != "" {
		command += AcceptLossFlag
	}
	return strings.Replace(command, "vmctl ", "vmctl --node "+node+" ", 1)
}
