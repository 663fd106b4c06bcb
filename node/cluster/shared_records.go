package cluster

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/store"
)

// sharedRecords is an immutable copy of the records that the nodes synchronize.
type sharedRecords struct {
	guests   map[string]*store.Row[records.Guest]
	versions map[string]records.GuestRecordVersion
	settings map[string]records.Setting
	backups  map[string]records.BackupCatalogEntry
	// userSettings holds those of settings and backups that users change.
	userSettings map[string]records.Setting
	// digest is equal on two nodes if neither has anything to send to the other.
	digest uint64
}

// sharedRecordCache keeps the cost of a sync independent of the number of unchanged records.
type sharedRecordCache struct {
	mu       sync.Mutex
	current  *sharedRecords
	commitID int
	guests   store.Cache[records.Guest]
	settings store.Cache[records.Setting]
	backups  store.Cache[records.BackupCatalogEntry]
}

func (c *sharedRecordCache) load(db *store.DB) (*sharedRecords, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	err := db.View(func(tx *store.Tx) error {
		if c.current != nil && c.commitID == tx.CommitID() {
			return nil
		}
		guests, guestsChanged, guestsErr := c.guests.Refresh(tx, records.Guests)
		settings, settingsChanged, settingsErr := c.settings.Refresh(tx, records.SharedSettings)
		backups, backupsChanged, backupsErr := c.backups.Refresh(tx, records.Backups)
		if err := errors.Join(guestsErr, settingsErr, backupsErr); err != nil {
			c.current = nil
			return err
		}
		if c.commitID = tx.CommitID(); c.current == nil || guestsChanged || settingsChanged || backupsChanged {
			c.current = newSharedRecords(guests, settings, backups, c.current)
		}
		return nil
	})
	return c.current, err
}

// newSharedRecords takes the versions of unchanged guests from previous, which may be nil.
func newSharedRecords(guests map[string]*store.Row[records.Guest], settings map[string]*store.Row[records.Setting],
	backups map[string]*store.Row[records.BackupCatalogEntry], previous *sharedRecords,
) *sharedRecords {
	s := &sharedRecords{
		guests: guests, versions: make(map[string]records.GuestRecordVersion, len(guests)),
		settings: make(map[string]records.Setting, len(settings)), backups: make(map[string]records.BackupCatalogEntry, len(backups)),
		userSettings: map[string]records.Setting{},
	}
	var buf []byte
	add := func(table byte, key string, version ...uint64) { // a sum does not depend on the order
		buf = append(append(buf[:0], table), key...)
		for _, n := range version {
			buf = binary.BigEndian.AppendUint64(buf, n)
		}
		s.digest += xxhash.Sum64(buf)
	}
	for id, row := range guests {
		var v records.GuestRecordVersion
		if previous != nil && previous.guests[id] == row {
			v = previous.versions[id]
		} else {
			v = records.VersionOf(row.Value)
		}
		s.versions[id] = v
		add('g', id, v.Epoch, v.Number, uint64(v.NewerSettings))
	}
	for key, row := range settings {
		s.settings[key] = row.Value
		if add('s', key, stamps(row.Value.Changed, row.Value.History)...); records.IsUserSetting(key) {
			s.userSettings[key] = row.Value
		}
	}
	for key, row := range backups {
		s.backups[key] = row.Value
		if add('b', key, stamps(row.Value.Changed, row.Value.History)...); records.IsBackupSetting(key) {
			s.userSettings[key] = row.Value.AsSetting()
		}
	}
	s.digest |= 1 // 0 means that a node sends no digest
	return s
}

// stamps identifies a version of a setting.
func stamps(changed time.Time, history *records.History) []uint64 {
	list := []uint64{uint64(changed.UnixNano())}
	if history != nil && len(history.Heads) > 1 {
		for _, head := range history.Heads {
			list = append(list, uint64(head.Stamp))
		}
	}
	return list
}

// maxBatchBytes limits the size of the guest records in one message. It is well below the maximum
// frame size.
const maxBatchBytes = 1 << 20

// delta returns a message with the guest records that the receiver lacks, given its versions of them. Unless
// it is brief, the message also has all versions, settings and backup records.
func (s *sharedRecords) delta(peerVersions map[string]records.GuestRecordVersion, brief bool) (SyncMessage, error) {
	k, all, size := SyncMessage{Guests: map[string]records.Guest{}, Brief: brief}, s.guests, 0
	if !brief {
		k.Versions, k.Settings, k.Backups = s.versions, s.settings, s.backups
	}
	for id, version := range s.versions {
		if !needsRecord(peerVersions, id, version) {
			continue
		}
		// A node with an earlier release drops the fields that it does not know, so its copy of a
		// record can look outdated forever. Such records do not count toward maxBatchBytes, or they
		// would crowd out the others in every message.
		if theirs, known := peerVersions[id]; known && theirs.Epoch == version.Epoch && theirs.Number == version.Number {
			k.Guests[id] = all[id].Value
			continue
		}
		if size >= maxBatchBytes {
			k.More = true
			continue
		}
		encoded, err := wire.Encode(all[id].Value)
		if err != nil {
			return k, fmt.Errorf("encode the record of guest %s: %w", id, err)
		}
		k.Guests[id], size = all[id].Value, size+len(encoded)
	}
	return k, nil
}
