package cluster

import (
	"errors"
	"slices"
	"strings"

	"vmctl/node/records"
	"vmctl/store"
)

// This file keeps the settings and secrets of a site out of the next one that a host founds or joins. A host that has left in
// good standing uses them meanwhile, because its guests depend on them.

// inheritance lists the rows of records.SharedSettings and records.Backups that a host had when it left its cluster.
type inheritance struct {
	Cluster  string   `msgpack:"cluster"`
	Settings []string `msgpack:"settings"`
	Backups  []string `msgpack:"backups"`
	// isReplaceable is set if the cluster has removed this node, and so still has the backup keys.
	isReplaceable bool
}

var inheritanceTable = store.NewTable[inheritance]("inheritance")

// leaveSettings is part of the transaction in which this node leaves a cluster. A host that the cluster has removed, and a copy of
// a host, keep nothing.
func leaveSettings(tx *store.Tx, cluster string, isRemoved bool) error {
	settings, settingsErr := records.SharedSettings.List(tx, "")
	backups, backupsErr := records.Backups.List(tx, "")
	err := errors.Join(settingsErr, backupsErr)

	left := inheritance{Cluster: cluster, isReplaceable: isRemoved}
	for _, row := range settings {
		if strings.HasPrefix(row.Key, records.KindHost+"/") { // the other hosts' notification targets, thresholds and consoles
			err = errors.Join(err, records.SharedSettings.Delete(tx, row.Key))
		} else {
			left.Settings = append(left.Settings, row.Key)
		}
	}
	for _, row := range backups {
		left.Backups = append(left.Backups, row.Key)
	}
	if err != nil {
		return err
	}

	if isRemoved {
		_, err = left.discard(tx)
		return err
	}
	_, err = inheritanceTable.Put(tx, store.SingletonKey, left)
	return err
}

// DiscardInheritance is part of the transaction in which this node enters a cluster. Unless that is the one that it has left, it
// deletes the former one's settings, and returns the keys of those that users have made.
func DiscardInheritance(tx *store.Tx, cluster string) (discarded []string, _ error) {
	row, err := inheritanceTable.Get(tx, store.SingletonKey)
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	if err == nil && row.Value.Cluster != cluster {
		discarded, err = row.Value.discard(tx)
	}
	return discarded, errors.Join(err, inheritanceTable.Delete(tx, store.SingletonKey))
}

// discard leaves no tombstones, which would remove the namesakes in the next cluster.
func (left inheritance) discard(tx *store.Tx) (discarded []string, _ error) {
	settings, settingsErr := records.SharedSettings.List(tx, "")
	claims, claimsErr := records.SharedSettings.List(tx, records.KindDRClaim+"/")
	err := errors.Join(settingsErr, claimsErr)
	for _, row := range settings {
		if !slices.Contains(left.Settings, row.Key) || isNeededToStart(row.Key, len(claims) > 0) {
			continue
		}
		if len(row.Value.Value) > 0 && records.IsUserSetting(row.Key) {
			discarded = append(discarded, row.Key)
		}
		err = errors.Join(err, records.SharedSettings.Delete(tx, row.Key))
	}

	targets, backupsErr := left.discardBackups(tx)
	return append(discarded, targets...), errors.Join(err, backupsErr, records.ForgetWriterID(tx))
}

// isNeededToStart reports whether this host's guests may be unable to start without a setting, or could then run at two sites.
func isNeededToStart(key string, hasReplicatedGuests bool) bool {
	switch kind, _, _ := strings.Cut(key, "/"); kind {
	case records.KindDevice, records.KindDRClaim, records.KindDRGuest, records.KindDRDoubt, records.KindDRProgress:
		return true
	case records.KindDRSite, records.KindDRSource:
		return hasReplicatedGuests
	}
	return false
}

// discardBackups deletes the former site's targets with all that refers to them. This host may have the last copy of their keys.
func (left inheritance) discardBackups(tx *store.Tx) (discarded []string, _ error) {
	rows, err := records.Backups.List(tx, "")
	for _, row := range rows {
		isInherited := slices.Contains(left.Backups, row.Key) || slices.Contains(left.Backups, records.BackupTargetKey(targetOf(row.Value)))
		if !isInherited && !strings.HasPrefix(row.Key, records.RetiredKeyPrefix) {
			continue
		}

		if !left.isReplaceable {
			err = errors.Join(err, records.KeepKeysLocally(tx, row.Value))
		}
		if !row.Value.Removed && strings.HasPrefix(row.Key, records.BackupTargetKey("")) {
			discarded = append(discarded, "backup-target/"+targetOf(row.Value))
		}
		err = errors.Join(err, records.Backups.Delete(tx, row.Key))
	}
	return discarded, err
}
