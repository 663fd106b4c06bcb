package replication

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/node/replication/ledger"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// offlineStallTimeout is how long an offline copy may make no progress before it fails. A dropped
// connection is retried, and the copy continues where it stopped.
const offlineStallTimeout = 10 * time.Second

// offlineCopier copies disks that no QEMU has open to the partner.
type offlineCopier struct {
	guest *state.Guest
	host  *Service

	pacer interface {
		diskRate() int64
	}
	partner interface {
		dial(ctx context.Context, purpose string, opts wire.Options) (*wire.Conn, error)
		syncRecords(ctx context.Context) error
		replicaPools() map[string]string
		encryptedDisks(ctx context.Context, spec specs.Spec) []string
		awaitCleanReplica(ctx context.Context) (ok bool)
		sendCurrentBootFiles(ctx context.Context) error
	}
	images interface {
		checkImagesUnedited(ctx context.Context) error
		imageSizes(ctx context.Context, disks []specs.Disk) (sizes []records.DiskSize, _ error)
		openOfflineDisk(ctx context.Context, d specs.Disk, socket string, shared bool) (opened offlineDisk, err error)
	}
	eligibility interface {
		mayKeepInSync(ctx context.Context) bool
		fallBackToBoot(ctx context.Context) error
		markOutdated(ctx context.Context) error
	}
}

// ResyncStoppedGuest resyncs the partner's replica of a stopped guest. The replica is in sync if it
// returns nil, and one that is in sync stays so throughout if it can. The caller must prevent the guest from starting and
// its disks from changing in the meantime.
func (s *offlineCopier) ResyncStoppedGuest(ctx context.Context, progress func(mirror.State)) error {
	return s.ResyncAndVerifyStoppedGuest(ctx, false, progress)
}

// ResyncAndVerifyStoppedGuest is ResyncStoppedGuest for a migration. With mustVerify, it also waits for a verification that is due.
func (s *offlineCopier) ResyncAndVerifyStoppedGuest(ctx context.Context, mustVerify bool, progress func(mirror.State)) error {
	sizes, err := s.images.imageSizes(ctx, s.guest.Spec().LocalDisks())
	if err != nil { // the replica may be the only usable copy, so it stays as it is
		return err
	}
	if s.mayKeepStoppedInSync(ctx) {
		if err = s.resyncStopped(ctx, sizes, true, mustVerify, progress); err == nil || ctx.Err() != nil || storeReadError(s.guest, err) {
			return err
		}
		s.guest.Log.Info("the replica is outdated during its resync", "reason", err)
	}
	// Mark the replica outdated before the copy: the user may start the guest before that is complete.
	if err := s.eligibility.markOutdated(ctx); err != nil {
		return err
	}

	alteration := s.guest.Ledger().LastAlteration()
	err = s.resyncStopped(ctx, sizes, false, mustVerify, progress)
	if err != nil && ctx.Err() == nil && s.guest.Ledger().LastAlteration() != alteration { // a verification has ended the link
		return s.resyncStopped(ctx, sizes, false, mustVerify, progress)
	}
	return err
}

// mayKeepStoppedInSync is mayKeepInSync for a stopped guest. If it returns true, the partner has dropped its checkpoint.
func (s *offlineCopier) mayKeepStoppedInSync(ctx context.Context) bool {
	return s.guest.State().LocalState().Restore == nil && s.eligibility.mayKeepInSync(ctx) &&
		s.images.checkImagesUnedited(ctx) == nil && s.eligibility.fallBackToBoot(ctx) == nil
}

// resyncStopped does the work of ResyncStoppedGuest. If isEligible is set, the replica is not outdated, and is resynced like
// that of a held guest.
func (s *offlineCopier) resyncStopped(ctx context.Context, sizes []records.DiskSize, isEligible, mustVerify bool, progress func(mirror.State)) (err error) {
	// A local Epoch of 0 means that the guest never ran here, so the disks would be mistaken for a
	// replica. Record the current ownership epoch instead.
	if now := s.guest.State(); now.LocalState().Epoch == 0 {
		if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Epoch = now.Epoch() }); err != nil {
			return err
		}
	}
	if len(sizes) == 0 {
		err = s.connectOffline(ctx, nil, isEligible, nil)
	} else if err = s.copyDisks(ctx, sizes, isEligible, mustVerify, progress); err == nil {
		if !s.partner.awaitCleanReplica(ctx) && s.guest.State().Record().Migration != nil { // the destination may have lost power
			if err := s.copyDisks(ctx, sizes, isEligible, mustVerify, progress); err != nil {
				return err
			}
			s.partner.awaitCleanReplica(ctx)
		}
		err = s.images.checkImagesUnedited(ctx)
	}
	if err != nil {
		return err
	}
	markLedgerResynced(s.guest)
	s.guest.StoreReplicatedSizes(ctx)
	return s.guest.EnableFailoverToReplica(ctx, s.host.Runner.Core)
}

// copyDisks resyncs all disks with the replica. Unless that is eligible for failover, it reconnects as often as necessary.
func (s *offlineCopier) copyDisks(ctx context.Context, sizes []records.DiskSize, isEligible, mustVerify bool, progress func(mirror.State)) error {
	return s.copyOffline(ctx, s.guest.Spec().LocalDisks(), sizes, s.guest.Ledger(), mustVerify, func(ctx context.Context, copier *mirror.Replicator) error {
		defer task.Start(ctx, func(ctx context.Context) {
			task.Every(ctx, minRetryDelay, func() { progress(copier.State()) })
		})()
		minDirty, lastProgress := copier.State().Dirty, time.Now()
		for {
			err := s.connectOffline(ctx, sizes, isEligible, copier)
			if now := copier.State().Dirty; now < minDirty {
				minDirty, lastProgress = now, time.Now()
			}
			if isEligible || time.Since(lastProgress) > offlineStallTimeout || !wait.Sleep(ctx, minRetryDelay) {
				return err
			}
		}
	})
}

// copyOffline copies disks that no QEMU has open. connect must attach streams to the copier, and its context ends when the copy
// is complete. diskLedger may be nil, unless mustVerify is set.
func (s *offlineCopier) copyOffline(ctx context.Context, disks []specs.Disk, sizes []records.DiskSize, diskLedger *ledger.Ledger,
	mustVerify bool, connect func(context.Context, *mirror.Replicator) error,
) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var isDone atomic.Bool
	finish := func(err error) {
		isDone.Store(err == nil)
		cancel(err)
	}

	isBackground := s.guest.State().Record().Migration == nil // it must not lock the user's tools out of the images
	var copier *mirror.Replicator
	options := mirror.Options{
		Guest: s.guest.ID, Epoch: s.guest.State().Epoch(), Outdated: true, MarkReplicaOutdated: s.eligibility.markOutdated,
		RateLimit: s.pacer.diskRate, Ledger: diskLedger,
		MarkReplicaInSync: func(ctx context.Context) error {
			copier.AwaitFirstDataGeneration(ctx) // both ledgers must store a common generation ID, or migrating back needs a full resync
			if !isBackground && diskLedger != nil && copier.State().Full {
				markLedgerVerified(s.guest)
			}
			if !mustVerify || !diskLedger.NeedsReplicaVerification() {
				finish(nil)
			}
			return nil
		},
	}
	dir, err := os.MkdirTemp(s.host.RuntimeDir, "t-") // if this agent crashes, the next one removes the directory
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	for i, d := range sizes {
		socket := filepath.Join(dir, strconv.Itoa(i))
		options.Disks = append(options.Disks, mirror.Disk{
			Name: d.Name, Size: d.Size,
			OpenLiveDisk: func(ctx context.Context) (mirror.LiveDiskReader, error) {
				return s.images.openOfflineDisk(ctx, disks[i], socket, isBackground)
			},
		})
	}
	if copier, err = mirror.New(options, s.guest.Log); err != nil {
		return err
	}
	defer task.Start(ctx, func(ctx context.Context) { _ = copier.Serve(ctx, nil) })()
	if mustVerify {
		defer task.Start(ctx, func(ctx context.Context) { s.verifyWhenInSync(ctx, copier, finish) })()
	}
	if err = connect(ctx, copier); isDone.Load() {
		return nil
	}
	return cmp.Or(context.Cause(ctx), err)
}

// verifyWhenInSync calls finish once a verification has found the replica equal, or cannot be done. A difference ends the link,
// and the next one repairs it.
func (s *offlineCopier) verifyWhenInSync(ctx context.Context, copier *mirror.Replicator, finish func(error)) {
	task.Every(ctx, minRetryDelay, func() {
		found, err := copier.Verify(ctx, func(mirror.VerifyResult) {})
		if ctx.Err() != nil || errors.Is(err, mirror.ErrNotInSync) || len(found.Differs) > 0 {
			return
		}

		if err == nil {
			markLedgerVerified(s.guest)
		}
		finish(err)
	})
}

// connectOffline has the partner prepare its replica, then copies over that connection until it
// closes. With a nil copier it only prepares the replica.
func (s *offlineCopier) connectOffline(ctx context.Context, sizes []records.DiskSize, isEligible bool, copier *mirror.Replicator) error {
	if err := s.partner.syncRecords(ctx); err != nil {
		return err
	}
	if err := s.partner.sendCurrentBootFiles(ctx); err != nil {
		return err
	}
	conn, err := s.partner.dial(ctx, records.PurposeDisks, wire.Options{WriteTimeout: 10 * time.Second})
	if err != nil {
		return err
	}
	now := s.guest.State()
	answer, err := openStream(ctx, conn, records.OpenReplicaRequest{
		Seat: s.guest.State().Seat(), Epoch: now.Epoch(), Disks: sizes, InSync: isEligible, Alteration: s.guest.Ledger().LastAlteration(),
		From: now.LocalState().From, Spec: now.Record().Revision(), Pools: s.partner.replicaPools(), Crash: s.guest.Ledger().UnresyncedCrash(),
		Encrypted: s.partner.encryptedDisks(ctx, now.Record().Spec),
	})
	if err != nil {
		return err
	}
	if copier == nil {
		return conn.Close()
	}
	info := replicaInfoFrom(answer)
	info.IsEligible = isEligible
	return copier.AttachStream(ctx, conn, info)
}

// SendSpecToPeer gives the partner all that it needs to boot a guest whose disks are all shared.
func (s *offlineCopier) SendSpecToPeer(ctx context.Context) error {
	return s.connectOffline(ctx, nil, false, nil)
}
