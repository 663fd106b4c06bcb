package service

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/task"
	"vmctl/vm"
)

// drainOptions are the migration options for draining a node. They equal the defaults of `vmctl
// migrate`, because MigrationOptions.Check fills in the fields that are unset here.
var drainOptions = api.MigrationOptions{MaxSlowdown: migrate.DefaultSlowdown}

// Evacuate migrates a guest to the peer because this node is being drained. The guest keeps its
// home node, so it can fail back. Evacuate first waits for any migration in progress. It does not
// wait until the guest runs on the peer, because the caller waits for all guests at the end.
func (m *Migrator) Evacuate(ctx context.Context, g *guest.Guest, progress func(api.Migration)) error {
	for m.Commands.isMigrating(g.ID) {
		if task.Sleep(ctx, evacuatePollInterval); ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
	if !g.IsOwner() {
		return nil
	}
	_, err := m.migrateGuest(ctx, g, drainOptions, true, progress)
	if err == nil || !g.IsOwner() {
		return nil
	}
	return errors.New(migrationFailureReason(g.Name(), m.Commands.Node, err))
}

// migrationFailureReason reduces a migration error to its cause, for the list of guests that stay
// on a node.
func migrationFailureReason(name, node string, err error) string {
	text := strings.TrimPrefix(api.AsError(err).Message, "migrate "+name+": ")
	return strings.Join(strings.Fields(strings.TrimPrefix(text, "it stays on node "+node+": ")), " ")
}

// HasConfiguredProtection reports whether the user has configured protection for the guest. It
// ignores the temporary level used during a migration.
func HasConfiguredProtection(g *guest.Guest) bool {
	return g.State().Record().OwnProtection().Level != vm.ProtectNone
}

// RebootsOnSwitchover reports whether a switchover would lose the running guest's memory, because
// only its disks are replicated.
func RebootsOnSwitchover(g *guest.Guest) bool {
	now := g.State()
	return now.IsRunning() && now.Record().Spec.Protection.Level == vm.ProtectRestart
}

// IsPausedByUser reports whether the user has paused the guest.
func IsPausedByUser(g *guest.Guest) bool {
	paused := g.State().Record().Paused
	return paused != nil && *paused
}

// CheckPeerCanRun fails if the peer lacks something that a running guest needs, so that a switchover would take
// the guest down.
func (c *GuestCommands) CheckPeerCanRun(g *guest.Guest) error {
	if peerInfo, _ := c.RecordSyncer.PeerInfo(c.partnerOf(g.ID)); peerInfo.MissingPrerequisites[g.ID] != "" && g.IsRunning() {
		return fmt.Errorf("the peer is missing prerequisites: %s", peerInfo.MissingPrerequisites[g.ID])
	}
	return nil
}
