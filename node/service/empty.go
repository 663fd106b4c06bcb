package service

import (
	"context"
	"errors"
	"strings"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/task"
	"vmctl/vm"
)

// emptyOptions are those of `vmctl migrate` without flags. Check fills in the rest.
var emptyOptions = api.MigrationOptions{MaxSlowdown: migrate.DefaultSlowdown}

// Empty moves a guest away because this node is emptied: it keeps its home, and whoever
// empties the node waits for all of them at the end. A move that is under way is waited
// for.
func (m *Migration) Empty(ctx context.Context, g *guest.Guest, tell func(api.Migration)) error {
	for m.isMoving(g.ID) {
		if task.Pause(ctx, moveLook); ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
	if !g.IsMine() {
		return nil
	}
	_, err := m.move(ctx, g, emptyOptions, true, tell)
	if err == nil || !g.IsMine() {
		return nil
	}
	return errors.New(reasonOf(g.Name(), m.Commands.Node, err))
}

// reasonOf is why a guest was not moved, for a list of guests that stay on a node.
func reasonOf(name, node string, err error) string {
	text := strings.TrimPrefix(api.AsError(err).Message, "migrate "+name+": ")
	return strings.Join(strings.Fields(strings.TrimPrefix(text, "it stays on node "+node+": ")), " ")
}

// Covered says whether the guest's user has it protected, also while it is moved.
func Covered(g *guest.Guest) bool {
	record := g.Now().Record
	if record.Move != nil {
		return record.Move.Protection.Level != vm.ProtectNone
	}
	return record.Spec.Protection.Level != vm.ProtectNone
}

// Boots says whether the running guest would lose its memory if it were handed over as it
// is: it is protected by its disks alone.
func Boots(g *guest.Guest) bool {
	now := g.Now()
	return now.Running() && now.Record.Spec.Protection.Level == vm.ProtectRestart
}

// Paused says whether the guest's user has paused it.
func Paused(g *guest.Guest) bool {
	paused := g.Now().Record.Paused
	return paused != nil && *paused
}
