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
}

var inheritanceTable = store.NewTable[inheritance]("inheritance")

// inheritanceAt returns what this node has of its cluster now.
func inheritanceAt(tx *store.Tx, cluster string) (inheritance, error) {
	settings, settingsErr := records.SharedSettings.List(tx, "")
	backups, backupsErr := records.Backups.List(tx, "")

	left := inheritance{Cluster: cluster}
	for _, row := range settings {
		if !strings.HasPrefix(row.Key, records.KindHost+"/") {
			left.Settings = append(left.Settings, row.Key)
		}
	}
	for _, row := range backups {
		left.Backups = append(left.Backups, row.Key)
	}
	return left, errors.Join(settingsErr, backupsErr)
}

// PreviewLeave returns the keys of the users' settings that this node would discard: at once if the cluster has removed it, and
// otherwise when it enters another cluster.
func (m *Members) PreviewLeave() (keys []string, isAtOnce bool, _ error) {
	err := m.db.View(func(tx *store.Tx) error {
		left, err := inheritanceAt(tx, "")
		if err != nil {
			return err
		}
		keys, err = left.userSettings(tx)
		return err
	})
	return keys, m.isRemoved(), err
}

func (m *Members) isRemoved() bool { return m.IsSelfExpelled() || m.gate.Standing().IsFinal() }

// leaveSettings is part of the transaction in which this node leaves a cluster. A host that the cluster has removed, and a copy of
// a host, keep only the backup keys that another node may lack. Any other host keeps all of them, because its cluster may end.
func leaveSettings(tx *store.Tx, cluster string, isRemoved bool) error {
	left, err := inheritanceAt(tx, cluster)
	hosts, hostsErr := records.SharedSettings.List(tx, records.KindHost+"/")
	for _, row := range hosts { // the other hosts' notification targets, thresholds and consoles
		err = errors.Join(err, records.SharedSettings.Delete(tx, row.Key))
	}
	err = errors.Join(err, hostsErr)
	if err != nil {
		return err
	}

	if isRemoved {
		_, err = left.discard(tx)
	} else {
		_, err = inheritanceTable.Put(tx, store.SingletonKey, left)
	}
	return errors.Join(err, records.ForgetSharedKeys(tx))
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

// userSettings returns the keys of those settings and backup targets that users have made, and that discard would delete.
func (left inheritance) userSettings(tx *store.Tx) (keys []string, _ error) {
	settings, settingsErr := records.SharedSettings.List(tx, "")
	for _, row := range settings {
		if left.discards(row.Key) && len(row.Value.Value) > 0 && records.IsUserSetting(row.Key) {
			keys = append(keys, row.Key)
		}
	}

	targets, targetsErr := records.Backups.List(tx, records.BackupTargetKey(""))
	for _, row := range targets {
		if !row.Value.Removed && slices.Contains(left.Backups, row.Key) {
			keys = append(keys, "backup-target/"+targetOf(row.Value))
		}
	}
	return keys, errors.Join(settingsErr, targetsErr)
}

// discard leaves no tombstones, which would remove the namesakes in the next cluster.
func (left inheritance) discard(tx *store.Tx) (discarded []string, _ error) {
	discarded, err := left.userSettings(tx)
	settings, settingsErr := records.SharedSettings.List(tx, "")
	for _, row := range settings {
		if left.discards(row.Key) {
			err = errors.Join(err, records.DiscardSetting(tx, row.Key, row.Value))
		}
	}
	return discarded, errors.Join(err, settingsErr, left.discardBackups(tx), records.ForgetWriterID(tx))
}

// discards reports whether a setting goes. Without its devices, this host's guests could not start.
func (left inheritance) discards(key string) bool {
	kind, _, _ := strings.Cut(key, "/")
	return kind != records.KindDevice && !outlivesCluster(kind) && slices.Contains(left.Settings, key)
}

// outlivesCluster reports whether a host takes the records of a kind into any cluster. Without them, a guest could run at two
// sites, and suspect backups would count as good.
func outlivesCluster(kind string) bool {
	switch kind {
	case records.KindDRClaim, records.KindDRGuest, records.KindDRDoubt, records.KindDRProgress, records.KindReplicaDoubts:
		return true
	}
	return false
}

// discardBackups deletes the former site's targets with all that refers to them. This host may have the last copy of their keys.
func (left inheritance) discardBackups(tx *store.Tx) error {
	rows, err := records.Backups.List(tx, "")
	for _, row := range rows {
		isInherited := slices.Contains(left.Backups, row.Key) || slices.Contains(left.Backups, records.BackupTargetKey(targetOf(row.Value)))
		if !isInherited && !strings.HasPrefix(row.Key, records.RetiredKeyPrefix) {
			continue
		}

		err = errors.Join(err, records.KeepKeysLocally(tx, row.Value))
		err = errors.Join(err, records.Backups.Delete(tx, row.Key))
	}
	return err
}
