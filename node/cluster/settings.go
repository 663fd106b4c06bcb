package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/events"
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
	if err := p.checkOlderNodesAnswer(ctx); err != nil {
		return err
	}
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
	if missed := p.missedOlderNodes(ctx); missed != "" {
		x.monitor.journal.Record(events.Warning, "setting-replaced", "", fmt.Sprintf("the change of %s has not reached node %s, which runs vmctl 0.3.0. "+
			"If the setting is changed there too before it arrives, one of the changes replaces the other", key, missed))
	}
	if len(p.SyncAllWithin(ctx, shareTimeout)) < len(p.Names()) { // the user's next command may go to another node
		p.TriggerSync()
	}
	return nil
}

// checkOlderNodesAnswer refuses a change that could meet one of release 0.3.0. That release keeps the later of two changes, and
// discards the other before any node could report it.
func (p *Peers) checkOlderNodesAnswer(ctx context.Context) error {
	if missed := p.missedOlderNodes(ctx); missed != "" {
		return model.Errorf(model.Unreachable, "node %s does not answer, and may run vmctl 0.3.0, which cannot merge this change with its own", missed).
			WithHint("Run the command when it answers. If its host is lost, first run `vmctl cluster remove %s --confirm-off`.", missed)
	}
	return nil
}

// missedOlderNodes syncs with the nodes that are not known to merge settings, and names those with which that has failed.
func (p *Peers) missedOlderNodes(ctx context.Context) string {
	clusterID, _, _ := p.Cluster()
	older := slices.DeleteFunc(p.Names(), func(node string) bool {
		if p.Members.gate.IsAwaited(clusterID, node) {
			return true
		}
		if info, received := p.KnownInfo(node); received {
			return info.MergesSettings
		}
		return p.Members.gate.HasShownLineage(clusterID, node) // which survives a restart of this agent
	})
	ctx, cancel := context.WithTimeout(ctx, partnerSyncTimeout)
	defer cancel()
	// An agent that has just been upgraded has heard from no node yet, so unreachable nodes are tried too.
	synced := AskAll(older, func(node string) (string, error) { return node, p.SyncWith(ctx, node) })
	return strings.Join(slices.DeleteFunc(older, func(node string) bool { return slices.Contains(synced, node) }), " and ")
}

// CheckSettingsWritable returns the error with which ChangeSetting would refuse any change. It is for commands that have
// other effects first.
func (p *Peers) CheckSettingsWritable(ctx context.Context) error {
	if err := p.checkOlderNodesAnswer(ctx); err != nil || !p.Members.IsGrown() {
		return err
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

// mergeSettings stores the settings and the backup catalog of a node's message. shared holds the user settings that both nodes
// had at their last sync, or is nil.
func mergeSettings(tx *store.Tx, node string, theirs SyncMessage, shared map[string]records.Setting) error {
	merge := func(key string, received records.Setting) error {
		if received.History == nil && shared != nil && records.IsUserSetting(key) {
			// Release 0.3.0 sends no history, but a setting that both nodes have changed since their last sync was changed apart.
			stored, _ := records.GetSetting(tx, key)
			base := shared[key].Changed
			if received.Changed.After(base) && stored.Changed.After(base) && !received.Changed.Equal(stored.Changed) &&
				!records.SameValue(received.Value, stored.Value) {
				author := records.Author{Node: node, Writer: records.NewWriterID()}
				return records.PutSetting(tx, key, stored.Contested(author, received.Value, received.Changed.Add(time.Second)))
			}
		}
		return mergeSetting(tx, key, received)
	}
	for key, received := range theirs.Settings {
		if err := merge(key, received); err != nil {
			return err
		}
	}
	results := map[string]records.BackupCatalogEntry{}
	for key, received := range theirs.Backups {
		if records.IsBackupSetting(key) {
			if err := merge(key, received.AsSetting()); err != nil {
				return err
			}
		}
		if received.History == nil {
			results[key] = received // also completes a target from which an older release has dropped fields
		}
	}
	_, err := mergeTable(tx, records.Backups, results, nil)
	return err
}
