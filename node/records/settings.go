package records

import (
	"errors"
	"strings"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/store"
)

// Setting is something that a user has set. The word of who changed it last stands. A node passes
// on also those that it does not know.
type Setting struct {
	Changed time.Time `msgpack:"changed"`
	Value   []byte    `msgpack:"value"` // empty: it is removed, which the other node may not know yet
}

// PairSettings are alike on both nodes.
var (
	PairSettings = store.NewTable[Setting]("pair-settings")
	ownSettings  = store.NewTable[Setting]("own-settings")
)

// Settings are those of one kind, by name.
type Settings[T any] struct {
	DB   *store.DB
	Kind string
	// Share has the other node hear of a change; nil: they are this node's alone.
	Share func()
}

// All lists them.
func (s Settings[T]) All() (map[string]T, error) {
	all, table := map[string]T{}, PairSettings
	if s.Share == nil {
		table = ownSettings
	}
	return all, s.DB.View(func(tx *store.Tx) error {
		for row, err := range table.Prefix(tx, s.Kind+"/") {
			var value T
			if err == nil && len(row.Value.Value) > 0 {
				err = msgpack.Unmarshal(row.Value.Value, &value)
				all[strings.TrimPrefix(row.Key, s.Kind+"/")] = value
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// Set stores one, or removes it if value is nil.
func (s Settings[T]) Set(name string, value *T) (err error) {
	key, next := s.Kind+"/"+name, Setting{Changed: time.Now()}
	if value != nil {
		if next.Value, err = msgpack.Marshal(value); err != nil {
			return err
		}
	}
	table := ownSettings
	if s.Share != nil {
		table = PairSettings
		defer s.Share()
	}
	return s.DB.Update(func(tx *store.Tx) error {
		if value == nil && s.Share == nil {
			return table.Remove(tx, key)
		}
		row, err := table.Get(tx, key)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		if !next.Changed.After(row.Value.Changed) { // the other node's clock is ahead
			next.Changed = row.Value.Changed.Add(1)
		}
		_, err = table.Put(tx, key, next)
		return err
	})
}
