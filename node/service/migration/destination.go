package migration

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
	"vmctl/vm"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// IsReachable implements migrate.Destination.
func (j *migrationJob) IsReachable() bool { return j.Peers.IsReachable(j.status.To) }

// Standby reports whether the destination has yet to start a standby QEMU for the guest, and why
// its latest attempt failed, if it did.
func (j *migrationJob) Standby() (pending bool, failure string) {
	info := j.Peers.Info(j.status.To)
	standby := info.Standbys[j.guest.ID]
	if standby.StartFailed {
		failure = standby.Reason
	}
	return standby.State != api.StandbyReady && j.guest.Spec().NoStandbyReason() == "", failure
}

// Connect returns a connection for polling the guest's state on the destination. The caller must
// close it.
func (j *migrationJob) Connect() migrate.DestinationClient {
	return destinationGuest{peerapi.Client(j.Peers, j.status.To), j.guest}
}

// destinationGuest implements migrate.DestinationClient with the destination's API.
type destinationGuest struct {
	client *api.Client
	guest  *guest.Guest
}

func (p destinationGuest) Guest(ctx context.Context) (migrate.DestinationGuestState, error) {
	v, err := p.client.VM(ctx, p.guest.Name())
	return remoteState(v), err
}

func (p destinationGuest) Close() { p.client.Close() }

func remoteState(v api.VM) migrate.DestinationGuestState {
	s := migrate.DestinationGuestState{
		Owned: v.Owner == v.Node, TakingOver: v.TakingOver, HasProcess: v.PID != 0,
		Running: v.State == string(vm.StateRunning), Paused: v.State == string(vm.StatePaused), Booted: v.Booted,
		StaysOff: v.PID == 0 && !v.Run,
	}
	if v.Arriving != nil {
		s.Fetching, s.Fetched = true, v.Arriving.Progress
	}
	return s
}

// How long and how often a migration asks whether its disks have been copied back.
const (
	returnTimeout      = 10 * time.Second
	returnPollInterval = 250 * time.Millisecond
)

// AwaitDiskFiles waits briefly for the destination to copy disks back to the user's files there. It
// returns a warning for each path= disk that is still in another file.
func (j *migrationJob) AwaitDiskFiles(ctx context.Context) (warnings []string) {
	if j.draining || !slices.ContainsFunc(j.guest.Spec().Disks, func(d specs.Disk) bool { return d.Path != "" }) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, returnTimeout)
	defer cancel()
	peer := peerapi.Client(j.Peers, j.status.To)
	defer peer.Close()
	var files []api.DiskFile
	for ctx.Err() == nil {
		v, err := peer.VM(ctx, j.guest.ID)
		if err != nil {
			break
		}
		if files = v.Disks; !slices.ContainsFunc(files, func(f api.DiskFile) bool { return f.Returning }) {
			break
		}
		wait.Sleep(ctx, returnPollInterval)
	}
	for _, f := range files {
		switch user, here := j.guest.State().LocalState().UserSuppliedDiskFile(f.Name); {
		case f.Returning:
			warnings = append(warnings, fmt.Sprintf("disk %s is in %s until it is copied back to the file given with path=; "+
				"`vmctl vm show %s` says when that is done", f.Name, f.Path, j.status.VM))
		case here:
			warnings = append(warnings, fmt.Sprintf("disk %s is in %s on node %s; do not use %s until the guest is back on node %s",
				f.Name, f.Path, j.status.To, user.Path, j.status.From))
		case f.Displaced:
			warnings = append(warnings, fmt.Sprintf("disk %s is in %s on node %s, and not in the file given with path=", f.Name, f.Path, j.status.To))
		}
	}
	return warnings
}
