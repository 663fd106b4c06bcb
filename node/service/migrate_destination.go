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
func (j *migrationJob) IsReachable() bool { return j.Commands.Core.IsReachable(j.status.To) }

// Standby reports whether the destination has yet to start a standby QEMU for the guest, and why
// its latest attempt failed, if it did.
func (j *migrationJob) Standby() (pending bool, failure string) {
	peerInfo, _ := j.Commands.RecordSyncer.PeerInfo(j.status.To)
	standby := peerInfo.Standbys[j.guest.ID]
	if strings.HasPrefix(standby.Reason, records.StandbyFailed) {
		failure = standby.Reason
	}
	return standby.State != api.StandbyReady && j.guest.Spec().NoStandbyReason() == "", failure
}

// AwaitDiskFiles waits briefly for the migrated guest's disks to reach their final files on the
// destination, and returns a warning for each disk that has not.
func (j *migrationJob) AwaitDiskFiles(ctx context.Context) []string { return j.awaitReturned(ctx) }

// Connect returns a connection for polling the guest's state on the destination. The caller must
// close it.
func (j *migrationJob) Connect() migrate.DestinationClient {
	return peerGuest{j.Commands.PeerClient(j.status.To), j.guest}
}

// peerGuest implements migrate.DestinationClient with the peer's API.
type peerGuest struct {
	client *api.Client
	guest  *guest.Guest
}

func (p peerGuest) Guest(ctx context.Context) (migrate.DestinationGuestState, error) {
	v, err := p.client.VM(ctx, p.guest.Name())
	return remoteState(v), err
}

func (p peerGuest) Close() { p.client.Close() }

func remoteState(v api.VM) migrate.DestinationGuestState {
	s := migrate.DestinationGuestState{
		Owned: v.Owner == v.Node, TakingOver: v.Reason == reasonTakingOver, HasProcess: v.PID != 0,
		Running: v.State == string(vm.StateRunning), Paused: v.State == string(vm.StatePaused), Booted: v.Booted,
	}
	if v.Arriving != nil {
		s.Fetching, s.Fetched = true, v.Arriving.Progress
	}
	return s
}
