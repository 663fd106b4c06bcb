package releasetest

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/store"
)

// WholeTable returns the rows of table by key. It fails the test unless they have every value that the release has
// stored in its table of that name, and there are any.
func WholeTable[T any](t testing.TB, db *store.DB, name string, table store.Table[T]) map[string]T {
	t.Helper()
	read := rowsOf(t, db, table)
	expectWhole(t, name, rowsOf(t, db, store.NewTable[msgpack.RawMessage](name)), read)
	return read
}

// WholeLog is like WholeTable for a log, whose entries it returns oldest first.
func WholeLog[T any](t testing.TB, db *store.DB, name string, log store.Log[T]) []T {
	t.Helper()
	read := entriesOf(t, db, log)
	stored := entriesOf(t, db, store.NewLog[msgpack.RawMessage](name))
	if len(stored) == 0 {
		t.Errorf("the release has stored nothing as %s", name)
	}
	for i := range stored {
		WholeValue(t, name, stored[i], read[i])
	}
	return read
}

// WholeValue fails the test unless read has every value of the msgpack record from which it was decoded.
func WholeValue(t testing.TB, name string, stored msgpack.RawMessage, read any) {
	t.Helper()
	for _, value := range lostValues(t, stored, read) {
		t.Errorf("the current version loses %s%s", name, value)
	}
}

func entriesOf[T any](t testing.TB, db *store.DB, log store.Log[T]) (values []T) {
	t.Helper()
	must(t, db.View(func(tx *store.Tx) error {
		entries, err := log.EntriesAfter(tx, 0, 0)
		for _, entry := range entries {
			values = append(values, entry.Value)
		}
		return err
	}))
	return values
}

// WholeSettings is like WholeTable for the settings of a kind, which all reads.
func WholeSettings[T any](t testing.TB, db *store.DB, kind string, all func() (map[string]T, error)) map[string]T {
	t.Helper()
	type setting struct {
		Value []byte `msgpack:"value"`
	}

	stored := map[string]msgpack.RawMessage{}
	for _, table := range []string{"pair-settings", "own-settings"} {
		for key, row := range rowsOf(t, db, store.NewTable[setting](table)) {
			name, isOfKind := strings.CutPrefix(key, kind+"/")
			if isOfKind && len(row.Value) > 0 {
				stored[name] = row.Value
			}
		}
	}

	read, err := all()
	must(t, err)
	expectWhole(t, kind, stored, read)
	return read
}

func rowsOf[T any](t testing.TB, db *store.DB, table store.Table[T]) map[string]T {
	t.Helper()
	values := map[string]T{}
	must(t, db.View(func(tx *store.Tx) error {
		rows, err := table.List(tx, "")
		for _, row := range rows {
			values[row.Key] = row.Value
		}
		return err
	}))
	return values
}

func expectWhole[T any](t testing.TB, name string, stored map[string]msgpack.RawMessage, read map[string]T) {
	t.Helper()
	if len(stored) == 0 {
		t.Errorf("the release has stored nothing as %s", name)
	}
	for _, value := range lostValues(t, stored, read) {
		t.Errorf("the current version loses %s%s", name, value)
	}
}

// lostValues returns the stored values that would be gone if read were written back. The decoder itself skips unknown
// fields silently.
func lostValues(t testing.TB, stored, read any) []string {
	t.Helper()
	kept := encodedValues(t, read)
	return slices.DeleteFunc(encodedValues(t, stored), func(value string) bool { return slices.Contains(kept, value) })
}

func encodedValues(t testing.TB, value any) []string {
	t.Helper()
	encoded, err := msgpack.Marshal(value)
	must(t, err)

	decoder := msgpack.NewDecoder(bytes.NewReader(encoded))
	decoder.SetMapDecoder(func(d *msgpack.Decoder) (any, error) { return d.DecodeUntypedMap() })
	tree, err := decoder.DecodeInterface()
	must(t, err)
	return flatten("", tree)
}

// flatten returns the leaves of a tree with their paths. It leaves out zero values, which equal missing ones.
func flatten(path string, tree any) (leaves []string) {
	switch tree := tree.(type) {
	case map[any]any:
		for key, inner := range tree {
			leaves = append(leaves, flatten(fmt.Sprintf("%s/%v", path, key), inner)...)
		}
	case []any:
		for i, inner := range tree {
			leaves = append(leaves, flatten(fmt.Sprintf("%s/%d", path, i), inner)...)
		}
	default:
		if tree != nil && !reflect.ValueOf(tree).IsZero() {
			leaves = append(leaves, fmt.Sprintf("%s = %v", path, tree))
		}
	}
	return leaves
}
