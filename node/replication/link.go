package replication

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
)

// errBetterPath ends a replication link on purpose, so that the next link uses a better network path.
var errBetterPath = errors.New("replication changes to a preferred network path")

const pathCheckInterval = 2 * time.Second

// watchForBetterPath ends the link with errBetterPath once a better path than the one to remote is
// available. It never interrupts a migration. remote is nil until the link is connected.
func (s *Primary) watchForBetterPath(ctx context.Context, remote *atomic.Pointer[net.Addr], endLink func(error)) {
	task.Every(ctx, pathCheckInterval, func() {
		now := s.guest.State()
		migrating := now.Record().Migration != nil || now.MigrationThrottle() != nil || now.LocalState().SwitchoverEpoch == now.Epoch() || now.InPlannedStop()
		if addr := remote.Load(); addr != nil && !migrating && s.host.Peers.HasBetterPath(s.partnerClient.ReplicaNode(), *addr) {
			endLink(errBetterPath)
		}
	})
}

// leavePath prepares for a new link after errBetterPath. The short resync is planned, so it is
// reported like the one after a guest's start, without a warning.
func (s *Primary) leavePath(ctx context.Context, m *state.Machine) {
	s.statusReporter.beginAttempt(state.Connecting)
	if err := s.eligibility.markOutdated(ctx); err != nil {
		s.guest.Log.Warn("cannot mark the replica as outdated", "error", err)
	}
	s.Output.onReplicaOutdated(m.Epoch)
	s.host.Journal.Record(events.Info, "path-changed", s.guest.Name(), "replication of "+s.guest.Name()+" changes to a preferred network path")
}

// replicateOnce connects to the partner and replicates until the connection is lost. mustBeEqual is set for the first link after
// a switchover or a restart of the agent, if the replica is still in sync and the guest's writes wait for that link.
func (s *Primary) replicateOnce(ctx context.Context, m *state.Machine, p *checkpoint.Protector, mustBeEqual bool) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	hold := s.holdSlot.current()
	s.keptInSync.Store(hold != nil || mustBeEqual)
	defer task.Start(ctx, func(ctx context.Context) { s.holdSlot.expireHold(ctx, p.MirrorState, fail) })()
	if hold == nil {
		s.statusReporter.beginAttempt(state.Connecting)
	}
	if err := s.partnerClient.syncRecords(ctx); err != nil {
		return err
	}
	// Send the boot files (kernel, initrd and CD images) in parallel with the disk resync. The
	// replica must not get in sync without them, so the checkpoint stream waits for them. If the
	// guest has no checkpoints, the disk stream waits instead, and so it does if a failover may boot the guest. A
	// guest that is held for a change has sent them already.
	s.endLink.Store(&fail)
	bootFilesSent := make(chan struct{})
	defer task.Start(ctx, func(ctx context.Context) {
		defer close(bootFilesSent)
		if err := s.partnerClient.sendCurrentBootFiles(ctx); err != nil {
			fail(err)
		}
	})()
	var remote atomic.Pointer[net.Addr]
	defer task.Start(ctx, func(ctx context.Context) { s.watchForBetterPath(ctx, &remote, fail) })()
	defer task.Start(ctx, func(ctx context.Context) { abortResyncOnDiskFailure(ctx, s.guest, fail) })()
	dial := func(purpose string) checkpoint.DialFunc {
		return func(ctx context.Context) (checkpoint.Stream, mirror.ReplicaInfo, error) {
			if purpose == records.PurposeCheckpoint || hold == nil && !mustBeEqual && !p.HasCheckpoints() || hold != nil && hold.isBoot {
				<-bootFilesSent
			}
			if err := context.Cause(ctx); err != nil {
				return nil, mirror.ReplicaInfo{}, err
			}
			conn, info, err := s.openReplication(ctx, m, purpose, mustBeEqual && (purpose == records.PurposeDisks || len(s.disks) == 0))
			if err != nil {
				return nil, info, err
			}
			remote.CompareAndSwap(nil, new(conn.RemoteAddr()))
			return conn, info, nil
		}
	}
	s.statusReporter.beginAttempt(state.Resync)
	var roundsErr error
	stopRounds := task.Start(ctx, func(ctx context.Context) {
		if roundsErr = s.serveMigrations(ctx, m, p, dial(records.PurposeCheckpoint)); roundsErr != nil {
			fail(roundsErr)
		}
	})
	err := p.ReplicateOverLink(ctx, dial(records.PurposeDisks), dial(records.PurposeCheckpoint), s.interval)
	if stopRounds(); errors.Is(roundsErr, checkpoint.ErrSwitchedOver) || errors.Is(roundsErr, vm.ErrMirrorJobFailed) {
		return roundsErr
	}
	if errors.Is(context.Cause(ctx), errBetterPath) && !errors.Is(err, checkpoint.ErrSwitchedOver) && !errors.Is(err, vm.ErrMirrorJobFailed) {
		return errBetterPath
	}
	return err
}

// openReplication opens one stream to the partner's replica.
func (s *Primary) openReplication(ctx context.Context, m *state.Machine, purpose string, mustBeEqual bool) (*wire.Conn, mirror.ReplicaInfo, error) {
	conn, err := s.partnerClient.dial(ctx, purpose, wire.Options{WriteTimeout: 10 * time.Second})
	if err != nil {
		return nil, mirror.ReplicaInfo{}, err
	}
	now, isHeld := s.guest.State(), s.holdSlot.IsHoldingGuest()
	answer, err := openStream(ctx, conn, records.OpenReplicaRequest{
		Seat: now.Seat(), Epoch: m.Epoch, Disks: s.disks, From: now.LocalState().From, Spec: now.Record().Revision(), Pools: s.partnerClient.replicaPools(),
		InSync: isHeld || mustBeEqual, Alteration: s.guest.Ledger().LastAlteration(),
	})
	if err != nil {
		return nil, mirror.ReplicaInfo{}, err
	}
	info := replicaInfoFrom(answer)
	info.IsEligible, info.MustBeEqual = isHeld, mustBeEqual
	return conn, info, nil
}

// onSynced is called when a resync has completed. It marks the replica as in sync.
func (s *Primary) onSynced(ctx context.Context) error {
	if !s.partnerClient.WithholdsFailover(s.guest.State().Record()) {
		if err := s.guest.EnableFailoverToReplica(ctx, s.host.Runner.Core); err != nil {
			return err
		}
	}
	s.statusReporter.setStopReason("")
	if s.guest.State().LocalState().PostCopy == nil { // otherwise the guest could not be switched over; see OnMemoryArrived
		s.guest.MarkReplicaSynced()
	}
	name := s.guest.Name()
	s.host.Alarms.RaiseOrClear(alarmResync, name, false, "")
	protector := s.guest.State().Protector()
	s.replicaVerifier.onReplicaRepaired(protector)
	text := fmt.Sprintf("the replica of %s is complete", name)
	if protector != nil {
		text += ": " + resyncText(protector.MirrorState())
		if protector.MirrorState().Full {
			markLedgerVerified(s.guest)
		}
	}
	s.guest.StoreReplicatedSizes(ctx)
	s.host.Journal.Record(events.Info, "replica-synced", name, text)
	return nil
}

// markBootable enables a failover to a replica whose disks are in sync, while the guest's memory is still being copied.
func (s *Primary) markBootable(ctx context.Context) (marked bool, _ error) {
	now := s.guest.State()
	if !mayBootBeforeCheckpoint(now) && !s.keptInSync.Load() || s.partnerClient.WithholdsFailover(now.Record()) {
		return false, nil
	}
	if now.ResyncFailure() != "" { // a link that keeps failing would clear and raise the alarms each time
		return false, nil
	}
	if err := s.guest.EnableFailoverToReplica(ctx, s.host.Runner.Core); err != nil {
		return false, err
	}
	until := "its memory is copied too"
	if now.Record().BorrowsCheckpoints() {
		until = "the switchover"
	}
	s.host.Journal.Record(events.Info, "replica-bootable", s.guest.Name(),
		fmt.Sprintf("the disks of %s are in sync on node %s; until %s, a failover boots the guest", s.guest.Name(), s.partnerClient.ReplicaNode(), until))
	return true, nil
}
