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

// drainOptions are the defaults of `vmctl migrate`. Their Check method fills in the rest.
var emptyOptions = api.MigrationOptions{MaxSlowdown: migrate.DefaultSlowdown}

// Evacuate migrates a guest away because this node is being drained. The guest keeps its home node.
// Evacuate first waits for any migration in progress, but not for the guest to run on the peer: the
// caller waits for all guests at the end.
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

// migrationFailureReason reduces a migration error to its cause, for the list of guests that stay
// on a node.
func reasonOf(name, node string, err error) string {
	text := strings.TrimPrefix(api.AsError(err).Message, "migrate "+name+": ")
	return strings.Join(strings.Fields(strings.TrimPrefix(text, "it stays on node "+node+": ")), " ")
}

// IsProtected reports whether the user has configured protection for the guest. It ignores the
// temporary level used during a migration.
func Covered(g *guest.Guest) bool {
	record := g.Now().Record
	if record.Move != nil {
		return record.Move.Protection.Level != vm.ProtectNone
	}
	return record.Spec.Protection.Level != vm.ProtectNone
}

// RebootsOnSwitchover reports whether a switchover would lose the running guest's memory, because
// only its disks are replicated.
func Boots(g *guest.Guest) bool {
	now := g.Now()
	return now.Running() && now.Record.Spec.Protection.Level == vm.ProtectRestart
}

// IsPaused reports whether the user has paused the guest.
func Paused(g *guest.Guest) bool {
	paused := g.Now().Record.Paused
	return paused != nil && *paused
}
