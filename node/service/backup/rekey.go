package backup

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// The limits of a new key. Whoever has the repository can try keys at leisure.
const minKeyLength, maxKeyLength = 12, 4096

// Rekey implements api.BackupTargetManager. The commit point is the target's record with the new key. That record keeps the
// former keys, so the nodes can open the repository at every step, and also the disks that are not mounted now.
func (ts *Targets) Rekey(ctx context.Context, targetName string, o api.RekeyOptions) (_ api.RekeyedTarget, err error) {
	defer func() { err = targetError("change the key of target "+targetName, err) }()
	absent := ts.unsyncedNodes(ctx)
	p, err := ts.catalog.target(targetName)
	if err != nil {
		return api.RekeyedTarget{}, err
	}
	r, keyInUse, err := ts.repos.openAfresh(ctx, p)
	if err != nil {
		return api.RekeyedTarget{}, err
	}
	key, err := acceptNewKey(p, keyInUse, o.Key)
	if err != nil {
		return api.RekeyedTarget{}, err
	}
	others, err := ts.otherOrigins(ctx, p)
	if err != nil {
		return api.RekeyedTarget{}, err
	}
	result := api.RekeyedTarget{Name: p.Name, URL: p.URL, Warnings: whoLacksKey(absent, others)}
	if len(result.Warnings) > 0 && !o.Force {
		return result, api.Errorf(api.Conflict, "%s", strings.Join(result.Warnings, "; ")).WithHint("Nothing was changed. Use --force to continue.")
	}
	if err := ts.Peers.CheckSettingsWritable(ctx); err != nil || o.DryRun {
		return result, err
	}

	err = ts.Guests.DoOnHost(context.WithoutCancel(ctx), operation.Rekey, func(ctx context.Context, op *guest.HostOperation) error {
		err := op.Store(operation.RekeyParams{Target: p.Name, Repository: r.ID(), KeyDigest: keyDigest(key)})
		if err != nil {
			return err
		}
		err = ts.changeKey(ctx, p.Name, r, key, func() error { return ts.catalog.putKeyFirst(p, key) })
		if err != nil {
			return err
		}

		result.Warnings = whoLacksKey(ts.unsyncedNodes(ctx), others)
		return nil
	})
	return result, err
}

// acceptNewKey returns the key that the user means by text, if it can replace keyInUse.
func acceptNewKey(p records.BackupTarget, keyInUse, text string) (string, error) {
	key := strings.TrimRight(text, "\r\n")
	if retyped := normalizeKey(key); retyped != "" && slices.Contains(p.Keys(), retyped) {
		key = retyped
	}
	const hint = "For a new key, give --key-file a file that does not exist yet."
	switch {
	case keyInUse == "":
		return "", api.Errorf(api.Conflict, "it is not encrypted").WithHint("Add a new target, which is always encrypted.")
	case key == keyInUse:
		return "", api.Errorf(api.Conflict, "it already has this key").WithHint("If you are repeating an interrupted change, it is complete. " + hint)
	case slices.Contains(p.Keys()[1:], key):
		return "", api.Errorf(api.Conflict, "this is one of its earlier keys, which a lost host may know").WithHint(hint)
	case key == p.Key: // a rotated disk follows, however short the key is that `backup target add` has accepted
	case len(strings.TrimSpace(key)) < minKeyLength || len(key) > maxKeyLength || strings.Contains(key, "\x00"):
		return "", api.Errorf(api.Usage, "the new key must be a text of %d to %d bytes", minKeyLength, maxKeyLength).WithHint(hint)
	}
	return key, nil
}

func whoLacksKey(absentNodes, otherOrigins []string) (warnings []string) {
	for _, node := range absentNodes {
		warnings = append(warnings, fmt.Sprintf("node %s does not answer, and receives the new key when it reaches another node, "+
			"unless `vmctl cluster revoke %[1]s` has shut it out", node))
	}
	for _, name := range otherOrigins {
		warnings = append(warnings, fmt.Sprintf("cluster %s has backups there too, and can neither make nor restore any "+
			"until `vmctl backup target add` gives it the new key", name))
	}
	return warnings
}

// unsyncedNodes exchanges records with the other nodes, and returns those with which that has failed and that are not revoked.
func (ts *Targets) unsyncedNodes(ctx context.Context) []string {
	synced := ts.Peers.SyncAll(ctx)
	return slices.DeleteFunc(ts.Peers.Names(), func(node string) bool { return slices.Contains(synced, node) || ts.Peers.IsRevoked(node) })
}

// otherOrigins names the other clusters that have backups in a target. A damaged record must not prevent a change of key.
func (ts *Targets) otherOrigins(ctx context.Context, p records.BackupTarget) (names []string, _ error) {
	list, err := ts.listTarget(ctx, p)
	if err != nil && len(snapshot.UnreadableSnapshotKeys(err)) == 0 {
		return nil, err
	}
	for _, t := range list {
		if t.foreign && !slices.Contains(names, t.origin.String()) {
			names = append(names, t.origin.String())
		}
	}
	return names, nil
}

func (ts *Targets) changeKey(ctx context.Context, targetName string, r *repository.Repository, key string, beforeWrite func() error) error {
	if err := r.ChangeKey(ctx, []byte(key), beforeWrite); err != nil {
		return err
	}
	ts.Journal.Record(events.Info, "backup-place-rekeyed", "", "changed the key of backup target "+targetName)
	return nil
}

// AddRekeyRecoverer has an interrupted change of key completed if the target's record has the new key.
func (ts *Targets) AddRekeyRecoverer(r guest.Recoverers) {
	guest.RegisterOnHost(r, operation.Rekey, guest.HostRecoverer[operation.RekeyParams]{Recover: ts.recoverRekey})
}

func (ts *Targets) recoverRekey(ctx context.Context, op operation.Stored[operation.RekeyParams]) (isCompleted bool, _ error) {
	p, err := ts.catalog.committedTarget(op.Params.Target)
	if err != nil || p == nil || keyDigest(p.Key) != op.Params.KeyDigest { // not committed, or superseded
		return false, err
	}
	r, keyInUse, err := ts.repos.openAfresh(ctx, *p)
	switch {
	case errors.Is(err, repository.ErrWrongKey) || err == nil && r.ID() != op.Params.Repository:
		return false, fmt.Errorf("%w: the target has another disk or key now; keep both keys, and run `vmctl backup target rekey %s` again",
			guest.ErrGaveUp, p.Name)
	case err != nil:
		return false, err
	case keyInUse != p.Key:
		ts.Peers.SyncAll(ctx)
	}
	// Even if the header has the key, this makes it durable and removes the interrupted command's lock.
	return true, ts.changeKey(ctx, p.Name, r, p.Key, func() error { return nil })
}

func keyDigest(key string) string { return fmt.Sprintf("%x", sha256.Sum256([]byte(key))) }

// openAfresh opens a target's repository with its present header, and without its size limit.
func (rp *Repositories) openAfresh(ctx context.Context, p records.BackupTarget) (_ *repository.Repository, keyInUse string, _ error) {
	backend, err := backupconfig.NewBackend(p)
	if err != nil {
		return nil, "", err
	}
	return rp.openByAnyKey(ctx, p, backend)
}

// putKeyFirst makes key the target's key, unless its record has changed since p was read.
func (c *Catalog) putKeyFirst(p records.BackupTarget, key string) error {
	return c.update(records.BackupTargetKey(p.Name), func(r *records.BackupCatalogEntry) error {
		if r.Target == nil || *r.Target != withoutLock(p) {
			return records.ChangedMeanwhileError("target " + p.Name)
		}
		r.Target.Key, r.Target.OtherKeys = key, keysExcept(p, key)
		return nil
	})
}

// committedTarget returns a target as a change would find it, or nil. This node may have failed between the commit of a
// change in the cluster and its own write.
func (c *Catalog) committedTarget(name string) (p *records.BackupTarget, _ error) {
	unchanged := errors.New("unchanged")
	err := c.update(records.BackupTargetKey(name), func(r *records.BackupCatalogEntry) error { p = r.Target; return unchanged })
	if !errors.Is(err, unchanged) {
		return nil, err
	}
	if p == nil {
		return nil, nil
	}

	targets := []records.BackupTarget{*p}
	err = c.addLocks(targets)
	return &targets[0], err
}
