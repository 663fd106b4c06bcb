package replication

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/mirror"
	"vmctl/node/replication/replica"
	"vmctl/node/state"
	"vmctl/store"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// verifyProgressInterval is how often a verification reports its progress.
const verifyProgressInterval = 250 * time.Millisecond

// alarmDiffers is raised when a replica that was in sync is found to differ, and cleared when it is
// in sync again.
const alarmDiffers = "replica-differed"

// backgroundJob is a verification that vmctl started by itself. A user's verification cancels it.
type backgroundJob struct {
	cancel context.CancelFunc
	done   chan struct{}
}

// replicaVerifier compares the guest with its replica, and follows the repair of what differs.
type replicaVerifier struct {
	guest *state.Guest
	host  *Service

	background atomic.Pointer[backgroundJob] // the periodic comparison, or nil if none is running
}

// VerifyReplica compares the guest's disks and memory with the replica, and waits until any
// differences are repaired. If inBackground is set, it idles half of the time to spare the disks
// and the link, and a foreground verification preempts it.
func (s *replicaVerifier) VerifyReplica(ctx context.Context, onProgress func(model.Verification), inBackground bool) (model.Verification, error) {
	now, name := s.guest.State(), s.guest.Name()
	switch {
	case now.Record().Spec.Protection.Level == specs.ProtectNone:
		return model.Verification{}, model.Errorf(model.Conflict, "verify the replica of %s: the guest is not protected and has no replica", name).
			WithHint("To protect it, use `vmctl vm set %s --protection resume`.", name)
	case !now.IsRunning():
		return model.Verification{}, model.Errorf(model.Conflict, "verify the replica of %s: the guest is stopped", name).
			WithHint("Start it with `vmctl vm start %s`.", name)
	case now.Protector() == nil || now.ReplicationPhase() != state.Synced:
		return model.Verification{}, model.Errorf(model.Conflict, "verify the replica of %s: the replica is not complete, it is %s",
			name, now.ReplicationPhase()).
			WithHint("vmctl already compares such a replica. To wait for it, use `vmctl vm wait %s --state synced`.", name)
	}
	if inBackground {
		var cancel context.CancelFunc
		ctx, cancel = context.WithCancel(ctx)
		job := &backgroundJob{cancel, make(chan struct{})}
		s.background.Store(job)
		defer func() { cancel(); s.background.Store(nil); close(job.done) }()
	} else if other := s.background.Load(); other != nil { // a user's verification takes priority
		other.cancel()
		<-other.done
	}
	published := false
	defer func() {
		if published {
			s.guest.SetActiveReplicaVerification(nil)
		}
	}()
	return s.verify(ctx, now.Protector(), func(v model.Verification) {
		published = true
		s.guest.SetActiveReplicaVerification(&v)
		onProgress(v)
	}, inBackground)
}

func (s *replicaVerifier) verify(ctx context.Context, p *checkpoint.Protector, report func(model.Verification), inBackground bool) (model.Verification, error) {
	name, began := s.guest.Name(), time.Now()
	v := model.Verification{VM: name, State: model.VerifyComparing, Time: model.Time{Time: began}}
	var lastReport time.Time
	step := began
	found, err := p.VerifyDisks(ctx, func(now mirror.VerifyResult) {
		if len(now.Differs) > 0 {
			s.onReplicaDiffers(now.Differs)
		} else if inBackground {
			wait.Sleep(ctx, min(time.Since(step), time.Second)) // idle for as long as the previous step took
			step = time.Now()
		}
		if time.Since(lastReport) < verifyProgressInterval {
			return
		}
		lastReport = time.Now()
		v.ComparedBytes, v.TotalBytes, v.UnsettledBytes, v.HoleBytes = now.Compared, now.Total, now.UnverifiedBusyBytes, now.SkippedHoleBytes
		progress := v
		if rate := float64(now.Compared-now.SkippedHoleBytes) / lastReport.Sub(began).Seconds(); rate > 0 && lastReport.Sub(began) > time.Second {
			progress.BytesPerSecond, progress.RemainingSeconds = int64(rate), float64(now.Total-now.Compared)/rate
		}
		report(progress)
	})
	v.ComparedBytes, v.TotalBytes, v.UnsettledBytes, v.DifferedBytes = found.Compared, found.Total, found.UnverifiedBusyBytes, found.DifferingBytes()
	if v.HoleBytes = found.SkippedHoleBytes; len(found.Differs) > 0 {
		v.State = model.VerifyRepairing
	}
	switch {
	case errors.Is(err, mirror.ErrNotInSync), errors.Is(err, mirror.ErrVerifyRunning):
		return v, model.Errorf(model.Conflict, "verify the replica of %s: %v", name, err).WithHint("Try again.")
	case err != nil:
		return v, err
	case len(found.Differs) == 0:
		v.State = model.VerifyEqual
	default:
		report(v)
		if err := s.awaitRepair(ctx, p, &v, report); err != nil {
			return v, err
		}
	}
	markLedgerVerified(s.guest)
	if err := s.verifyMemory(ctx, p, &v, report, inBackground); err != nil {
		return v, err
	}
	return v, s.storeVerification(v)
}

// verifyMemory compares the guest's memory with the replica's and adds the result to v.
func (s *replicaVerifier) verifyMemory(ctx context.Context, p *checkpoint.Protector, v *model.Verification, report func(model.Verification), inBackground bool) error {
	lastReport, step := time.Now(), time.Now()
	found, err := p.VerifyMemory(ctx, func(now checkpoint.MemoryVerifyResult) {
		if inBackground {
			wait.Sleep(ctx, min(time.Since(step), time.Second))
			step = time.Now()
		}
		if time.Since(lastReport) >= verifyProgressInterval {
			progress := *v
			lastReport, progress.State, progress.MemoryComparedBytes = time.Now(), model.VerifyComparing, now.Compared
			report(progress)
		}
	})
	v.MemoryComparedBytes, v.MemoryDifferedBytes = found.Compared, found.Differed
	if found.Differed > 0 {
		text := fmt.Sprintf("%d bytes of the replica's memory of %s differed and are sent again; check the memory of %s",
			found.Differed, v.VM, s.guest.DescribePartner())
		s.host.Journal.Record(events.Warning, "replica-repaired", v.VM, text)
	}
	if found.Differed > 0 || found.TrackerMissedWrite {
		v.State = model.VerifyRepaired
		s.recordDoubt()
	}
	if errors.Is(err, replica.ErrCompareUnavailable) || errors.Is(err, replica.ErrLinkLost) {
		return model.Errorf(model.Conflict, "verify the replica of %s: %v", v.VM, err).WithHint("Try again.")
	}
	return err
}

// awaitRepair waits until the replica is in sync again. The protector performs the resync and the
// checkpoint, and continues even if the caller stops waiting.
func (s *replicaVerifier) awaitRepair(ctx context.Context, p *checkpoint.Protector, v *model.Verification, report func(model.Verification)) error {
	ticker := time.NewTicker(verifyProgressInterval)
	defer ticker.Stop()
	for {
		now := s.guest.State()
		v.RepairedBytes, _ = p.ResyncDifferences()
		switch {
		case now.Protector() != p:
			return model.Errorf(model.Conflict, "verify the replica of %s: the guest stopped or moved before the repair was complete", v.VM).
				WithHint("The replica is outdated until the repair is complete. See `vmctl vm show %s`.", v.VM)
		case !now.ReplicaDiffers():
			v.State = model.VerifyRepaired
			return nil
		}
		report(*v)
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// onReplicaDiffers raises the alarm for a replica that differs and is being repaired.
func (s *replicaVerifier) onReplicaDiffers(ranges []mirror.DiskRange) {
	name := s.guest.Name()
	s.guest.MarkReplicaDiffers()
	s.recordDoubt()
	text := fmt.Sprintf("the replica of %s was complete, but differs from the disks: %s. The replica is outdated now, and all data is compared again",
		name, rangesText(ranges))
	s.host.Alarms.RaiseOrClear(alarmDiffers, name, true, text)
}

// recordDoubt tells all nodes that the backups from the replica since its last verification may be damaged.
func (s *replicaVerifier) recordDoubt() {
	doubt := records.ReplicaDoubt{From: s.guest.State().Record().VerifiedAt, Until: time.Now()}
	if last := s.LastVerification(); last != nil && last.Time.After(doubt.From) {
		doubt.From = last.Time.Time
	}
	if doubt.From.After(doubt.Until) { // the clock was set back
		doubt.From = time.Time{}
	}

	err := records.AddReplicaDoubt(s.host.DB, s.guest.ID, doubt)
	if err != nil {
		text := fmt.Sprintf("cannot mark the backups of %s since its last verification, which may be damaged: %v", s.guest.Name(), err)
		s.host.Journal.Record(events.Warning, "backup-damaged", s.guest.Name(), text)
	}
	s.host.Peers.TriggerSync()
}

// onReplicaRepaired clears alarmDiffers when the replica is in sync again. It is called with a nil
// protector when replication ends.
func (s *replicaVerifier) onReplicaRepaired(p *checkpoint.Protector) {
	if !s.guest.ClearReplicaDiffers() {
		return
	}
	name := s.guest.Name()
	if p != nil {
		sent, ranges := p.ResyncDifferences()
		text := fmt.Sprintf("repaired %d bytes of the replica of %s: %s", sent, name, rangesText(ranges))
		s.host.Journal.Record(events.Warning, "replica-repaired", name, text)
	}
	s.host.Alarms.RaiseOrClear(alarmDiffers, name, false, "")
}

// rangesText formats the first few ranges for a message.
func rangesText(ranges []mirror.DiskRange) string {
	const maxListed = 16
	var parts []string
	for i, r := range ranges {
		if i == maxListed {
			parts = append(parts, fmt.Sprintf("and %d more", len(ranges)-maxListed))
			break
		}
		parts = append(parts, fmt.Sprintf("%s %d+%d", r.Disk, r.Offset, r.Length))
	}
	return strings.Join(parts, ", ")
}

func (s *replicaVerifier) storeVerification(v model.Verification) error {
	record := records.ReplicaVerification{
		Time: v.Time.Time, State: v.State, Compared: v.ComparedBytes,
		Differed: v.DifferedBytes, Repaired: v.RepairedBytes, Unsettled: v.UnsettledBytes,
	}
	err := s.host.DB.Update(func(tx *store.Tx) error {
		_, err := records.Verifications.Put(tx, s.guest.ID, record)
		return err
	})
	if now := s.guest.State(); err == nil && now.IsOwner() {
		err = s.guest.UpdateOwnedRecord(func(r *records.Guest) { r.VerifiedAt = record.Time })
	}
	if err != nil {
		return fmt.Errorf("store the result of the verification of %s: %w", v.VM, err)
	}
	return nil
}

// LastVerification returns the last verification completed on this node, or nil if there is none.
func (s *replicaVerifier) LastVerification() *model.Verification {
	var row store.Row[records.ReplicaVerification]
	err := s.host.DB.View(func(tx *store.Tx) (err error) {
		row, err = records.Verifications.Get(tx, s.guest.ID)
		return err
	})
	if err != nil {
		return nil // includes an unreadable record, which the next verification overwrites
	}
	r := row.Value
	return &model.Verification{VM: s.guest.Name(), State: r.State, Time: model.Time{Time: r.Time}, ComparedBytes: r.Compared, TotalBytes: r.Compared,
		DifferedBytes: r.Differed, RepairedBytes: r.Repaired, UnsettledBytes: r.Unsettled}
}
