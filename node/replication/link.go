package replication

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// replicaLink runs one link to the replica at a time: its streams of disk writes and of checkpoints.
type replicaLink struct {
	guest *state.Guest
	host  *Service

	partner interface {
		ReplicaNode() string
		dial(ctx context.Context, purpose string, opts wire.Options) (*wire.Conn, error)
		syncRecords(ctx context.Context) error
		replicaPools() map[string]string
		encryptedDisks(ctx context.Context, spec specs.Spec) []string
		sendCurrentBootFiles(ctx context.Context) error
	}
	status interface {
		beginAttempt(phase state.ReplicationPhase)
		endFirstRound()
	}
	output interface {
		BlocksWhenUnprotected() bool
	}
	hold interface {
		current() *guestHold
		IsHoldingGuest() bool
		expireHold(ctx context.Context, mirrorState func() mirror.State, endLink func(error))
	}
	holder interface {
		lockCaptures(ctx context.Context) (unlock func(), _ error)
	}
	marker interface {
		beginLink(isInSync bool)
	}
	configurer interface {
		protectorConfig(m *state.Machine, level string, disks []records.DiskSize) checkpoint.ProtectorConfig
	}
	protectors interface {
		mirroredDisks() []records.DiskSize
	}

	endLink atomic.Pointer[context.CancelCauseFunc] // ends the latest link; nil before the first
}

// errBetterPath ends a replication link on purpose, so that the next link uses a better network path.
var errBetterPath = errors.New("replication changes to a preferred network path")

const pathCheckInterval = 2 * time.Second

// watchForBetterPath ends the link with errBetterPath once a better path than the one to remote is
// available. It never interrupts a migration. remote is nil until the link is connected.
func (s *replicaLink) watchForBetterPath(ctx context.Context, remote *atomic.Pointer[net.Addr], endLink func(error)) {
	task.Every(ctx, pathCheckInterval, func() {
		now := s.guest.State()
		migrating := now.Record().Migration != nil || now.MigrationThrottle() != nil || now.LocalState().SwitchoverEpoch == now.Epoch() || now.InPlannedStop()
		if addr := remote.Load(); addr != nil && !migrating && s.host.Peers.HasBetterPath(s.partner.ReplicaNode(), *addr) {
			endLink(errBetterPath)
		}
	})
}

// replicateOnce connects to the partner and replicates until the connection is lost. mustBeEqual is set for the first link after
// a switchover or a restart of the agent, if the replica is still in sync and the guest's writes wait for that link.
func (s *replicaLink) replicateOnce(ctx context.Context, m *state.Machine, p *checkpoint.Protector, mustBeEqual bool) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	hold := s.hold.current()
	s.marker.beginLink(hold != nil || mustBeEqual)
	defer task.Start(ctx, func(ctx context.Context) { s.hold.expireHold(ctx, p.MirrorState, fail) })()
	if hold == nil {
		s.status.beginAttempt(state.Connecting)
	}
	if err := s.partner.syncRecords(ctx); err != nil {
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
		if err := s.partner.sendCurrentBootFiles(ctx); err != nil {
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
			conn, info, err := s.openReplication(ctx, m, purpose, mustBeEqual && (purpose == records.PurposeDisks || len(s.protectors.mirroredDisks()) == 0))
			if err != nil {
				return nil, info, err
			}
			remote.CompareAndSwap(nil, new(conn.RemoteAddr()))
			return conn, info, nil
		}
	}
	s.status.beginAttempt(state.Resync)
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
func (s *replicaLink) openReplication(ctx context.Context, m *state.Machine, purpose string, mustBeEqual bool) (*wire.Conn, mirror.ReplicaInfo, error) {
	conn, err := s.partner.dial(ctx, purpose, wire.Options{WriteTimeout: 10 * time.Second})
	if err != nil {
		return nil, mirror.ReplicaInfo{}, err
	}
	now, isHeld := s.guest.State(), s.hold.IsHoldingGuest()
	request := records.OpenReplicaRequest{
		Seat: now.Seat(), Epoch: m.Epoch, Disks: s.protectors.mirroredDisks(), From: now.LocalState().From, Spec: now.Record().Revision(),
		Pools: s.partner.replicaPools(), InSync: isHeld || mustBeEqual, Alteration: s.guest.Ledger().LastAlteration(),
		Encrypted: s.partner.encryptedDisks(ctx, now.Record().Spec),
	}
	if purpose == records.PurposeDisks {
		request.Crash = s.guest.Ledger().UnresyncedCrash()
	}

	answer, err := openStream(ctx, conn, request)
	if err != nil {
		return nil, mirror.ReplicaInfo{}, err
	}
	info := replicaInfoFrom(answer)
	info.IsEligible, info.MustBeEqual = isHeld, mustBeEqual
	return conn, info, nil
}

func (s *replicaLink) interval() time.Duration { return s.guest.Spec().Protection.CheckpointInterval() }
