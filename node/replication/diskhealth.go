package replication

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/node/transport"
	"vmctl/vm/disk"
	"vmctl/vm/nbd"
	"vmctl/vm/wait"
)

// errOwnDiskFailed ends a resync whose source has failed.
var errOwnDiskFailed = errors.New("a disk of the guest has failed on its owner, so it is not copied to the replica")

// awaitHealthyDisks waits while the guest's own disks have failed or hang. A failed disk also breaks
// replication, but the replica is then the good copy: it must be neither marked outdated nor resynced.
func awaitHealthyDisks(ctx context.Context, g *state.Guest) error {
	return g.Await(ctx, func(now *state.State) bool {
		return now.DiskHealth() == state.DiskHealth{} && now.LocalState().DiskFailure == "" && now.Machine().ImageDamage() == nil
	})
}

// abortResyncOnDiskFailure ends the link if the guest's own disk fails before the replica is in sync.
func abortResyncOnDiskFailure(ctx context.Context, g *state.Guest, endLink func(error)) {
	if g.Await(ctx, func(now *state.State) bool {
		return now.DiskHealth().Failure != "" && now.ReplicationPhase() != state.Synced
	}) == nil {
		endLink(errOwnDiskFailed)
	}
}

// storeReadError stores a disk failure, and returns true, if the resync of an eligible replica has ended because the guest's own disk
// cannot be read. That replica is then the good copy.
func storeReadError(g *state.Guest, linkErr error) bool {
	return errors.Is(linkErr, mirror.ErrUnreadable) && g.StoreDiskFailure(events.JoinLines(linkErr.Error())) == nil
}

// FindFailedFlush describes a disk that QEMU cannot flush, or returns "". QEMU reports a flush that found no space
// like a write that did. But Linux drops the pages of a failed flush, so only the write can be repeated.
func (s *localImages) FindFailedFlush(ctx context.Context, m *state.Machine) (failure string, err error) {
	tracker := diskTracking(s.guest, m)
	err = tracker.WithCachedImages(ctx, func(disk, export string) error {
		client, err := nbd.Dial(ctx, tracker.NBDSocket, export)
		if err != nil {
			return err
		}
		defer client.Close()
		defer context.AfterFunc(ctx, func() { client.Close() })()
		err = client.Flush()
		var errno syscall.Errno
		var ofConnection *net.OpError
		if errors.As(err, &errno) && !errors.As(err, &ofConnection) {
			failure = fmt.Sprintf("QEMU could not flush disk %s: %v", disk, errno)
			return nil
		}
		return err
	})
	return failure, err
}

// replicaCheckTimeout limits the test of a replica's storage before a failover to it.
const replicaCheckTimeout = 4 * time.Second

// serveReplicaCheck answers partnerClient.CheckReplicaWorks, DropStoppedCheckpoint and awaitCleanReplica.
func (h *Service) serveReplicaCheck(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(replicaCheckTimeout, replicaCheckTimeout)
	ctx, cancel := context.WithTimeout(ctx, replicaCheckTimeout)
	defer cancel()
	var request records.ReplicaCheckRequest
	_ = transport.ServeCall(conn, &request, func() (any, error) { // the owner reports any error
		s, err := h.lookup(hello)
		if err != nil {
			return nil, err
		}
		if request.ExpectsSwitchover {
			return records.ReplicaCheckResponse{}, s.Standby.expectSwitchover(ctx)
		}
		if request.DropsCheckpoint {
			return records.ReplicaCheckResponse{IsBootable: true}, s.dropCheckpoint(ctx, ha.NodeID(hello.Node), request)
		}
		if rep := s.guest.State().Replica(); request.AwaitsClean && rep != nil {
			return struct{}{}, rep.WaitUntilClean(ctx)
		}
		if problem := s.probeImages(ctx, true); problem != "" {
			return nil, refuse(model.Conflict, "%s", problem)
		}
		if damage := s.CheckReplicaIntact(ctx); damage != nil {
			return nil, refuse(model.Conflict, "it is damaged: %v", damage)
		}
		if err := s.Shared.Probe(ctx); err != nil {
			return nil, refuse(model.Conflict, "%v", err)
		}
		now := s.guest.State()
		if missing := now.MissingHostPrerequisites(); missing != "" {
			return nil, refuse(model.Conflict, "%s", missing)
		}
		// A stopped guest has no checkpoint, and boots from the disks.
		rep, local := now.Replica(), now.LocalState()
		hasDisks := rep != nil && local.Prepared == request.Epoch && (len(local.Disks) == 0 || rep.DiskConsistency().Consistent)
		if report := s.candidate(ctx); !hasDisks && (!report.Ready || report.Epoch != request.Epoch) {
			return nil, refuse(model.Conflict, "it is not complete")
		}
		return struct{}{}, nil
	})
}

// probeImages describes the first image of the replica whose storage has failed, or returns "".
func (s *Secondary) probeImages(ctx context.Context, flush bool) string {
	for _, d := range s.guest.State().LocalState().Disks {
		if err := disk.ProbeImage(ctx, s.replicaDisk(d.Name), flush); disk.IsStorageFailure(err) {
			return fmt.Sprintf("the storage of the replica of disk %s has failed: %s", d.Name, events.JoinLines(err.Error()))
		}
	}
	return ""
}

const (
	storageProbeInterval = 5 * time.Second
	storageProbeTimeout  = 15 * time.Second
)

// statImage is like os.Stat, but returns disk.ErrNoAnswer on a dead mount.
func statImage(path string) (os.FileInfo, error) {
	ctx, cancel := context.WithTimeout(context.Background(), storageProbeTimeout)
	defer cancel()
	return disk.WithinDeadline(ctx, filepath.Dir(path), func() (os.FileInfo, error) { return os.Stat(path) })
}

// watchStorage probes the replica's images until ctx is canceled. Without it, the replica of a guest
// that writes nothing would count as protection although its storage has failed.
func (s *Secondary) watchStorage(ctx context.Context) {
	defer s.storageFailure.Store("")
	for failedBefore := false; ctx.Err() == nil; {
		now, changed := s.guest.Watch()
		problem := ""
		if now.LocalState().Prepared != 0 && now.ShouldRun() && s.detachedDisk() == "" {
			probeCtx, cancel := context.WithTimeout(ctx, storageProbeTimeout)
			problem = s.probeImages(probeCtx, false)
			cancel()
			s.Shared.recallDelegations(ctx)
		}
		// The images of a closed replica are also missing for a moment while it is rebuilt.
		stayedOpen, failed := now.Replica() != nil && s.guest.State().Replica() == now.Replica(), problem != ""
		if !stayedOpen && !failedBefore {
			problem = ""
		}
		failedBefore = failed
		if s.storageFailure.Store(problem); !now.ShouldRun() {
			awaitChange(ctx, changed, nil)
		}
		wait.Sleep(ctx, storageProbeInterval)
	}
}
