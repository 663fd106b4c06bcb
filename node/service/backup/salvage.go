package backup

import (
	"context"
	"errors"

	"vmctl/node/api"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// fetchOrSalvage is like fetch. With o.AcceptLoss, a backup that has lost data becomes a local snapshot of what is left.
func (ts *Targets) fetchOrSalvage(ctx context.Context, found storedBackup, o api.BackupRestoreOptions, progress func(read int64),
) (snapshot.Snapshot, []api.LostRange, error) {
	if o.AcceptLoss {
		local, err := ts.repos.local.Open(ctx)
		if err != nil {
			return snapshot.Snapshot{}, nil, err
		}
		salvaged, losses, err := found.store.Salvage(ctx, found.Snapshot, local, o.Force, progress)
		if err != nil {
			return snapshot.Snapshot{}, nil, snapshots.ExplainUnreachableSpare(err)
		}
		if len(losses) > 0 {
			return salvaged, snapshots.ReportLosses(ts.Journal, found.Spec.Name, "snapshot "+salvaged.Name, losses), nil
		}
	}

	snap, err := ts.fetch(ctx, found, progress)
	if errors.Is(err, repository.ErrDamaged) && !errors.Is(err, repository.ErrUnreachable) {
		err = api.Errorf(api.Failed, "%s", oneLine(err)).
			WithHint("Choose another backup with --id, or restore what is intact with --accept-loss, which lists the lost ranges.")
	}
	return snap, nil, err
}
