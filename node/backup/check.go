package backup

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/snapshot/repository"
)

// CheckPlace checks the integrity of the backups in a target. It repairs damaged data from this
// node's snapshots where they contain a good copy.
func (b *Manager) CheckPlace(ctx context.Context, targetName string, o api.BackupCheckOptions, progress func(api.BackupProgress)) (work api.BackupProgress, err error) {
	target, err := b.Catalog.target(targetName)
	if err != nil {
		return work, err
	}
	op := "check target " + target.Name
	work.Place, work.Phase = target.Name, api.SnapshotVerifying
	progress(work)
	r, err := b.repositories().get(ctx, target)
	if err != nil {
		return work, targetError(op, err)
	}
	var others []*repository.Repository
	if local, err := repository.Open(ctx, b.Snapshots.LocalStore.Backend(), repository.Options{}); err == nil {
		others = append(others, local)
	}
	found, err := r.Check(ctx, o.ReadData, others...)
	if err != nil {
		return work, targetError(op, err)
	}
	work.Check = &api.BackupCheck{Backups: found.Snapshots, ReadBytes: found.Bytes, Damaged: found.Damaged, Healed: found.Healed, Broken: []string{}, ReadOnly: found.ReadOnly}
	list, lost, err := listReadable(ctx, b, target)
	if err != nil {
		return work, targetError(op, err)
	}
	for _, key := range lost {
		work.Check.Broken = append(work.Check.Broken, "the record of a backup cannot be read: "+removeDamagedCommand(key)+" removes it")
	}
	if o.AcceptLoss {
		if work.Check.Accepted, err = b.acceptLoss(ctx, target, list); err != nil {
			return work, targetError(op, err)
		}
	}
	if err := b.checkComplete(ctx, target, list, work.Check); err != nil {
		return work, targetError(op, err)
	}
	var damaged []string
	for _, broken := range found.Broken {
		if slices.ContainsFunc(lost, func(key string) bool { return strings.Contains(broken, key) }) {
			continue
		}
		key, part, _ := strings.Cut(broken, " ")
		if i := slices.IndexFunc(list, func(t storedBackup) bool { return t.Key == key }); i >= 0 {
			damaged = append(damaged, list[i].ID)
			broken = fmt.Sprintf("backup %s of %s: %s", list[i].ID, list[i].Spec.Name, part)
		}
		work.Check.Broken = append(work.Check.Broken, oneLine(fmt.Errorf("%s", broken)))
	}
	if err := b.Catalog.recordCheck(target.Name, list, damaged); err != nil {
		return work, err
	}
	if len(work.Check.Broken) > 0 {
		b.Journal.Record(events.Warning, "backup-damaged", "", fmt.Sprintf("target %s has damaged backups: %s", target.Name, strings.Join(work.Check.Broken, "; ")))
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// checkComplete looks for files that are missing from the target's repository, and adds them to the
// check result.
func (b *Manager) checkComplete(ctx context.Context, target records.BackupTarget, list []storedBackup, check *api.BackupCheck) error {
	f, err := b.audit(ctx, target, len(check.Broken) > 0, !check.ReadOnly)
	if err != nil {
		return err
	}
	// Data that belongs to no backup may mean that a backup's record was lost. A small amount
	// (f.Residue) is also a normal leftover of a prune by an older vmctl. If other clusters share
	// the target, this cluster cannot tell the two apart, so it only warns.
	if f.Residue && len(f.Missing)+len(f.Incomplete) == 0 && len(ownBackups(list)) < len(list) {
		check.Warnings = append(check.Warnings, describeLosses(f)[0]+". The target is not pruned until this is resolved. "+acceptHint(target.Name))
		return nil
	}
	if check.Incomplete = !f.IsClean(); check.Incomplete {
		check.Broken = append(check.Broken, describeLosses(f)...)
		return nil
	}
	absent, err := b.newestAbsent(ctx, target)
	for _, r := range absent {
		check.Warnings = append(check.Warnings, absentText(b.Guests.NameOf(ha.GuestID(r.VM)), r))
	}
	return err
}
