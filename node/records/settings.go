package records

import (
	"errors"
	"strings"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/store"
	"vmctl/vm/hostdev"
)

// Setting is a stored setting. A node also passes on settings that it does not understand.
type Setting struct {
	// Changed rises with every change, even if the clock does not. It orders the copies that have no History.
	Changed time.Time `msgpack:"changed"`
	Value   []byte    `msgpack:"value"` // empty is a tombstone, kept for the other nodes
	// History is set in the settings that users change. One that was stored without it gets it with its next change.
	History *History `msgpack:"history,omitempty"`
}

// NewerThan reports whether s supersedes other, if one of them has no History.
func (s Setting) NewerThan(other Setting) bool {
	return s.Changed.After(other.Changed) || s.Changed.Equal(other.Changed) && s.History != nil && other.History == nil
}

// SharedSettings holds the settings that are replicated between the nodes.
var (
	SharedSettings = store.NewTable[Setting]("pair-settings")
	localSettings  = store.NewTable[Setting]("own-settings")
)

// Settings accesses the settings of one kind by name.
type Settings[T any] struct {
	db       *store.DB
	kind     string
	isShared bool
	changed  func()
}

// NewSharedSettings returns records that the agents write and share; see also UserSettings. changed is called after each write, to pass it on.
func NewSharedSettings[T any](db *store.DB, kind string, changed func()) Settings[T] {
	return Settings[T]{db, kind, true, changed}
}

// NewLocalSettings returns settings that only this node has.
func NewLocalSettings[T any](db *store.DB, kind string) Settings[T] {
	return Settings[T]{db, kind, false, func() {}}
}

func (s Settings[T]) table() store.Table[Setting] {
	if s.isShared {
		return SharedSettings
	}
	return localSettings
}

// All returns the settings by name.
func (s Settings[T]) All() (map[string]T, error) { return s.Under("") }

// Get returns a setting, or nil.
func (s Settings[T]) Get(name string) (*T, error) {
	all, err := s.Under(name)
	if value, exists := all[name]; exists {
		return &value, err
	}
	return nil, err
}

// Under returns the settings whose names begin with prefix.
func (s Settings[T]) Under(prefix string) (map[string]T, error) {
	all, table := map[string]T{}, s.table()
	return all, s.db.View(func(tx *store.Tx) error {
		for row, err := range table.ScanPrefix(tx, s.kind+"/"+prefix) {
			var value T
			if err == nil && len(row.Value.Value) > 0 {
				err = msgpack.Unmarshal(row.Value.Value, &value)
				all[strings.TrimPrefix(row.Key, s.kind+"/")] = value
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// Set stores a setting, or removes it if value is nil.
func (s Settings[T]) Set(name string, value *T) error {
	key := s.kind + "/" + name
	data, err := encode(value)
	if err != nil {
		return err
	}
	table := s.table()
	defer s.changed()
	return s.db.Update(func(tx *store.Tx) error {
		if value == nil && !s.isShared {
			return table.DeleteIfExists(tx, key)
		}
		row, err := table.Get(tx, key)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		_, err = table.Put(tx, key, Setting{Changed: stampAfter(row.Value.Changed, time.Now()), Value: data})
		return err
	})
}

// HostDevice maps a device name to hardware. It is a shared setting.
type HostDevice struct {
	Type hostdev.Type      `msgpack:"type"`
	On   map[string]string `msgpack:"on"` // location by node name
}
