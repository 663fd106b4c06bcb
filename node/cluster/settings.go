package cluster

import (
	"context"
	"errors"
	"time"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/store"
)

// shareTimeout is how long a change of a setting waits for a sync.
const shareTimeout = time.Second

// Settings returns the settings that users change, by key. The caller must not modify them.
func (p *Peers) Settings() (map[string]records.Setting, error) {
	all, err := p.Syncer.cache.load(p.Syncer.db)
	if err != nil {
		return nil, err
	}
	return all.userSettings, nil
}

// ChangeSetting implements records.SettingWriter. A grown cluster commits the change in etcd first. Elsewhere it is stored
// at once, and a concurrent change becomes a conflict.
func (p *Peers) ChangeSetting(key string, change records.SettingChange) (err error) {
	ctx, x := context.Background(), p.Syncer // a change is short, and completes even if its client has left
	if !p.Members.IsGrown() || x.isJoining() {
		p.SyncAllWithin(ctx, shareTimeout)
	}
	if p.Members.IsGrown() {
		err = x.commit(ctx, key, change)
	} else {
		err = x.writer().ChangeSetting(key, change)
	}
	if err != nil {
		return err
	}
	if len(p.SyncAllWithin(ctx, shareTimeout)) < len(p.Names()) { // the user's next command may go to another node
		p.TriggerSync()
	}
	return nil
}

// CheckSettingsWritable returns the error with which ChangeSetting would refuse any change. It is for commands that have
// other effects first.
func (p *Peers) CheckSettingsWritable(ctx context.Context) error {
	if !p.Members.IsGrown() {
		return nil
	}
	writable := errors.New("writable")
	err := p.Syncer.local.CommitSetting(ctx, records.KindCluster, func(records.Setting) (records.Setting, error) { return records.Setting{}, writable })
	if errors.Is(err, writable) {
		return nil
	}
	return err
}

func (x *RecordSyncer) writer() records.LocalWriter {
	return records.LocalWriter{DB: x.db, Node: x.members.self}
}

func (x *RecordSyncer) commit(ctx context.Context, key string, change records.SettingChange) error {
	var next records.Setting
	err := x.local.CommitSetting(ctx, key, func(committed records.Setting) (_ records.Setting, err error) {
		if err = x.MergeCommitted(map[string]records.Setting{key: committed}); err == nil {
			err = x.db.UpdateIfChanged(func(tx *store.Tx) (err error) {
				next, err = x.writer().Prepare(tx, key, change)
				return err
			})
		}
		return next, err
	})
	if err != nil {
		return err
	}
	return x.MergeCommitted(map[string]records.Setting{key: next})
}

// MergeCommitted stores settings that were read from etcd.
func (x *RecordSyncer) MergeCommitted(settings map[string]records.Setting) error {
	if x.members.Identity() == nil || x.isJoining() {
		return model.Errorf(model.Unreachable, "this node has not received the cluster's settings yet").WithHint("Try again when another node answers.")
	}
	return x.db.UpdateIfChanged(func(tx *store.Tx) error {
		for key, setting := range settings {
			if err := mergeSetting(tx, key, setting); err != nil {
				return err
			}
		}
		return nil
	})
}

func mergeSetting(tx *store.Tx, key string, received records.Setting) error {
	stored, _ := records.GetSetting(tx, key) // the received copy repairs a damaged row
	if merged, isChanged := stored.Merge(key, received); isChanged {
		return records.PutSetting(tx, key, merged)
	}
	return nil
}

// mergeSettings stores the settings and the backup catalog of a node's message.
func mergeSettings(tx *store.Tx, theirs SyncMessage) error {
	for key, received := range theirs.Settings {
		if err := mergeSetting(tx, key, received); err != nil {
			return err
		}
	}
	results := map[string]records.BackupCatalogEntry{}
	for key, received := range theirs.Backups {
		if records.IsBackupSetting(key) {
			if err := mergeSetting(tx, key, received.AsSetting()); err != nil {
				return err
			}
		}
		if received.History == nil {
			results[key] = received
		}
	}
	_, err := mergeTable(tx, records.Backups, results, nil)
	return err
}
