package service

import (
	"context"
	"strings"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/vm"
)

// IsReachable implements migrate.Destination.
func (j *migrationJob) IsReachable() bool { return j.Commands.Core.IsPeerReachable() }

// Standby implements migrate.Destination.
func (j *migrationJob) Standby() (pending bool, failure string) {
	peerInfo, _ := j.Commands.Exchange.PeerInfo()
	standby := peerInfo.Standbys[j.guest.ID]
	if strings.HasPrefix(standby.Reason, records.StandbyFailed) {
		failure = standby.Reason
	}
	return standby.State != api.StandbyReady && j.guest.Spec().NoStandbyReason() == "", failure
}

// AwaitDiskFiles implements migrate.Destination.
func (j *migrationJob) AwaitDiskFiles(ctx context.Context) []string { return j.awaitReturned(ctx) }

// Connect implements migrate.Destination.
func (j *migrationJob) Connect() migrate.Connection {
	return peerGuest{j.Commands.PeerClient(j.status.To), j.guest}
}

// peerGuest implements migrate.Connection with the peer's API.
type peerGuest struct {
	client *api.Client
	guest  *guest.Guest
}

func (p peerGuest) Guest(ctx context.Context) (migrate.RemoteState, error) {
	v, err := p.client.VM(ctx, p.guest.Name())
	return remoteState(v), err
}

func (p peerGuest) Close() { p.client.Close() }

func remoteState(v api.VM) migrate.RemoteState {
	s := migrate.RemoteState{
		Owned: v.Owner == v.Node, TakingOver: v.Reason == reasonTakingOver, HasProcess: v.PID != 0,
		Running: v.State == string(vm.StateRunning), Paused: v.State == string(vm.StatePaused), Booted: v.Booted,
	}
	if v.Arriving != nil {
		s.Fetching, s.Fetched = true, v.Arriving.Progress
	}
	return s
}
