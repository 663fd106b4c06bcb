package records

import (
	"crypto/rand"
	"errors"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/node/model"
	"vmctl/store"
)

// The kinds of the shared settings that users change. A setting's key is its kind, a slash and its name. Only these
// settings have a History. The other shared records are results, which the next run writes anew.
const (
	KindAccount      = "account"
	KindSSO          = "sso"
	KindDevice       = "device"
	KindService      = "service"
	KindBalance      = "balance"
	KindCluster      = "cluster"
	KindDRSite       = "dr-site"
	KindDRSource     = "dr-source"
	KindDRGuest      = "dr-guest"
	KindBackupLock   = "backup-lock"
	KindBackupTarget = "place" // stored in Backups
	KindBackupPlan   = "plan"  // stored in Backups
)

// IsUserSetting reports whether a key is that of a setting that users change.
func IsUserSetting(key string) bool {
	kind, _, _ := strings.Cut(key, "/")
	return slices.Contains([]string{
		KindAccount, KindSSO, KindDevice, KindService, KindBalance, KindCluster, KindBackupTarget, KindBackupPlan, KindDRSite, KindDRSource, KindDRGuest,
		KindBackupLock,
	}, kind)
}

// IsBackupSetting reports whether a key is that of a backup target or plan.
func IsBackupSetting(key string) bool {
	return strings.HasPrefix(key, KindBackupTarget+"/") || strings.HasPrefix(key, KindBackupPlan+"/")
}

// GetSetting returns a shared setting, a backup target or a backup plan. It returns the zero Setting if there has never been one.
func GetSetting(tx *store.Tx, key string) (Setting, error) {
	if IsBackupSetting(key) {
		row, err := Backups.Get(tx, key)
		if errors.Is(err, store.ErrNotFound) {
			return Setting{}, nil
		}
		return row.Value.AsSetting(), err
	}
	row, err := SharedSettings.Get(tx, key)
	if errors.Is(err, store.ErrNotFound) {
		return Setting{}, nil
	}
	return row.Value, err
}

// PutSetting stores what GetSetting returns.
func PutSetting(tx *store.Tx, key string, s Setting) error {
	if !IsBackupSetting(key) {
		_, err := SharedSettings.Put(tx, key, s)
		return err
	}
	entry, err := s.AsBackupEntry()
	if err != nil {
		return err
	}

	old, _ := GetSetting(tx, key) // a damaged row has no key to keep
	err = RetireKeys(tx, old, s)
	if err != nil {
		return err
	}

	_, err = Backups.Put(tx, key, entry)
	return err
}

// AsSetting returns a backup target or plan in the form of the other settings.
func (b BackupCatalogEntry) AsSetting() Setting {
	s := Setting{Changed: b.Changed, History: b.History}
	if !b.Removed {
		s.Value, _ = msgpack.Marshal(BackupCatalogEntry{Target: b.Target, Plan: b.Plan}) // plain data always encodes
	}
	return s
}

// AsBackupEntry is the inverse of AsSetting.
func (s Setting) AsBackupEntry() (entry BackupCatalogEntry, err error) {
	if len(s.Value) > 0 {
		err = msgpack.Unmarshal(s.Value, &entry)
	}
	entry.Changed, entry.History, entry.Removed = s.Changed, s.History, len(s.Value) == 0
	return entry, err
}

// SettingChange returns a setting's next value, which is empty for a removal. It may be called more than once.
type SettingChange func(current Setting) ([]byte, error)

// SettingWriter changes the settings that users change. cluster.Peers implements it for the whole cluster.
type SettingWriter interface {
	ChangeSetting(key string, change SettingChange) error
}

// LocalWriter is the SettingWriter of one node's database.
type LocalWriter struct {
	DB   *store.DB
	Node string
}

var writerIDs = store.NewTable[string]("setting-writer")

// Author returns this node as the author of changes.
func (w LocalWriter) Author(tx *store.Tx) (Author, error) {
	row, err := writerIDs.Get(tx, store.SingletonKey)
	if errors.Is(err, store.ErrNotFound) {
		row.Value = NewWriterID()
		_, err = writerIDs.Put(tx, store.SingletonKey, row.Value)
	}
	return Author{Node: w.Node, Writer: row.Value}, err
}

// NewWriterID returns a value for Author.Writer.
func NewWriterID() string { return rand.Text()[:12] }

// ForgetWriterID makes this node a new author. A node that deletes its settings needs that, because its later changes do not
// follow from its earlier ones.
func ForgetWriterID(tx *store.Tx) error { return writerIDs.DeleteIfExists(tx, store.SingletonKey) }

// Prepare returns a setting as a change would leave it.
func (w LocalWriter) Prepare(tx *store.Tx, key string, change SettingChange) (Setting, error) {
	current, err := GetSetting(tx, key)
	if err != nil {
		return Setting{}, err
	}
	value, err := change(current)
	if err != nil {
		return Setting{}, err
	}
	author, err := w.Author(tx)
	return current.Next(author, value, time.Now()), err
}

// ChangeSetting implements SettingWriter.
func (w LocalWriter) ChangeSetting(key string, change SettingChange) error {
	return w.DB.Update(func(tx *store.Tx) error {
		next, err := w.Prepare(tx, key, change)
		if err != nil {
			return err
		}
		return PutSetting(tx, key, next)
	})
}

// UserSettings accesses the shared settings of one kind that users change.
type UserSettings[T any] struct {
	stored Settings[T]
	writer SettingWriter
}

// NewUserSettings returns the settings of one of the kinds above.
func NewUserSettings[T any](db *store.DB, kind string, writer SettingWriter) UserSettings[T] {
	return UserSettings[T]{NewSharedSettings[T](db, kind, nil), writer}
}

// All returns the settings by name.
func (s UserSettings[T]) All() (map[string]T, error) { return s.stored.All() }

// Get returns a setting, or nil.
func (s UserSettings[T]) Get(name string) (*T, error) { return s.stored.Get(name) }

// Set stores a setting, or removes it if value is nil.
func (s UserSettings[T]) Set(name string, value *T) error {
	return s.writer.ChangeSetting(s.stored.kind+"/"+name, func(Setting) ([]byte, error) { return encode(value) })
}

// Replace is like Set, but fails if the setting is no longer old, on which the caller has based its checks. old is the
// zero value if there was no setting.
func (s UserSettings[T]) Replace(name string, old T, value *T) error {
	return s.writer.ChangeSetting(s.stored.kind+"/"+name, func(current Setting) ([]byte, error) {
		var now T
		if len(current.Value) > 0 && msgpack.Unmarshal(current.Value, &now) != nil || !reflect.DeepEqual(now, old) {
			return nil, ChangedMeanwhileError(s.stored.kind + " " + name)
		}
		return encode(value)
	})
}

// ChangedMeanwhileError refuses a change that has lost a race.
func ChangedMeanwhileError(what string) error {
	return model.Errorf(model.Conflict, "change %s: another command has changed it at the same time", what).WithHint("Check it, and try again.")
}

func encode[T any](value *T) ([]byte, error) {
	if value == nil {
		return nil, nil
	}
	return msgpack.Marshal(value)
}
