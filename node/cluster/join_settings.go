package cluster

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"vmctl/node/records"
	"vmctl/store"
)

// This file keeps the settings of a joining node from replacing the cluster's.

// joiningTable has a row from this node's join until it has received the cluster's backup catalog. The node sends none of its own meanwhile.
var joiningTable = store.NewTable[bool]("joining")

func isJoining(tx *store.Tx) bool {
	_, err := joiningTable.Get(tx, store.SingletonKey)
	return err == nil
}

func (x *RecordSyncer) isJoining() (joining bool) {
	_ = x.db.View(func(tx *store.Tx) error { joining = isJoining(tx); return nil })
	return joining
}

// DiscardOwnSettings is part of the transaction in which this node joins a cluster. It deletes the settings without a tombstone, so that
// the accounts of a former cluster do not enter the new one, and returns the keys that had a value.
func DiscardOwnSettings(tx *store.Tx) (discarded []string, err error) {
	rows, err := records.SharedSettings.List(tx, "")
	for _, row := range rows {
		kind, _, _ := strings.Cut(row.Key, "/")
		if outlivesCluster(kind) {
			continue
		}
		if len(row.Value.Value) > 0 && !slices.Contains([]string{records.KindHost, records.KindEncryptedDisks, records.KindThresholdGuest}, kind) {
			discarded = append(discarded, row.Key)
		}
		err = errors.Join(err, records.DiscardSetting(tx, row.Key, row.Value))
	}
	_, failure := joiningTable.Put(tx, store.SingletonKey, true)
	// The generation of a former pair's configuration may be higher than the cluster's, whose tiebreaker it would then replace.
	return discarded, errors.Join(err, failure, records.ForgetWriterID(tx), records.ClusterConfig.DeleteIfExists(tx, store.SingletonKey))
}

// ExpectNewcomer notes that this node has admitted another.
func (x *RecordSyncer) ExpectNewcomer() error {
	if len(x.members.Peers()) > 1 {
		return nil
	}
	return x.db.UpdateIfChanged(func(tx *store.Tx) error { return joiningTable.DeleteIfExists(tx, store.SingletonKey) }) // nobody else has a catalog
}

// adoptCatalog replaces this node's backup catalog with the cluster's, and adds to it what does not affect the cluster's backups.
// A target or plan that both have becomes a conflict.
func adoptCatalog(tx *store.Tx, writer records.LocalWriter, theirs map[string]records.BackupCatalogEntry) error {
	rows, err := records.Backups.List(tx, "")
	if err != nil {
		return err
	}
	author, err := writer.Author(tx)
	if err != nil {
		return err
	}
	own, merged := map[string]records.BackupCatalogEntry{}, map[string]records.BackupCatalogEntry{}
	for _, row := range rows {
		own[row.Key] = row.Value
	}
	maps.Copy(merged, theirs)
	for _, key := range slices.Sorted(maps.Keys(own)) {
		entry, targetKey := own[key], records.BackupTargetKey(targetOf(own[key]))
		ownTarget, theirTarget := own[targetKey].Target, theirs[targetKey].Target
		other, isKnown := theirs[key]
		var brought, current records.Setting
		if brought = entry.AsSetting(); isKnown {
			current = other.AsSetting()
		}
		isDefaultPlan := entry.Plan != nil && entry.Plan.VM == "" && theirTarget != nil // it would prune the cluster's backups
		switch {
		case entry.Removed:
		case !records.IsBackupSetting(key) && ownTarget != nil && theirTarget != nil && ownTarget.URL != theirTarget.URL:
			// These results are about the backups in another location. A plan stays, so that its guest is still backed up.
		case !records.IsBackupSetting(key):
			if !isKnown || entry.NewerThan(other) {
				merged[key] = entry
			}
		case current.Reflects(brought) || records.SameValue(current.Value, brought.Value):
		case len(current.Value) == 0 && !isDefaultPlan:
			merged[key], err = current.Next(author, brought.Value, time.Now()).AsBackupEntry()
		default:
			merged[key], err = current.Contested(author, brought.Value, time.Now()).AsBackupEntry()
		}
		if key == targetKey {
			err = errors.Join(err, records.RetireKeys(tx, brought, merged[key].AsSetting()))
		}
		if err = errors.Join(err, records.Backups.Delete(tx, key)); err != nil {
			return err
		}
	}
	for key, entry := range merged {
		if _, err := records.Backups.Put(tx, key, entry); err != nil {
			return err
		}
	}
	return joiningTable.Delete(tx, store.SingletonKey)
}

// targetOf returns the name of the backup target that an entry is about, or "".
func targetOf(entry records.BackupCatalogEntry) string {
	switch {
	case entry.Target != nil:
		return entry.Target.Name
	case entry.Plan != nil:
		return entry.Plan.Target
	case entry.Guest != nil:
		return entry.Guest.Target
	case entry.RestoreTest != nil:
		return entry.RestoreTest.Target
	case entry.Damage != nil:
		return entry.Damage.Target
	}
	return ""
}
