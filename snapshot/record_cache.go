package snapshot

import (
	"reflect"
	"sync"

	"vmctl/snapshot/repository"
)

// recordCache holds the decoded records of a store, because every new snapshot lists all earlier ones several times.
// Its zero value is empty.
type recordCache struct {
	mu      sync.Mutex
	entries map[string]*decodedRecord // by the snapshot's key
}

// decodedRecord is a result of FromRepositorySnapshot. It never changes.
type decodedRecord struct {
	snapshot Snapshot
	err      error
}

// decode returns an entry for each snapshot of a store, and forgets all others. A stored record never changes.
func (c *recordCache) decode(all []repository.Snapshot) []*decodedRecord {
	c.mu.Lock()
	defer c.mu.Unlock()

	decoded := make([]*decodedRecord, len(all))
	entries := make(map[string]*decodedRecord, len(all))
	for i := range all {
		entry := c.entries[all[i].ID]
		if entry == nil {
			entry = &decodedRecord{}
			entry.snapshot, entry.err = FromRepositorySnapshot(all[i])
		}
		decoded[i] = entry
		entries[all[i].ID] = entry
	}
	c.entries = entries
	return decoded
}

// appendTo appends a copy of the snapshot that the caller may change.
func (r *decodedRecord) appendTo(list []Snapshot) []Snapshot {
	list = append(list, r.snapshot)
	unshare(reflect.ValueOf(&list[len(list)-1]).Elem())
	return list
}

// unshare replaces the slices, maps and pointers in the exported fields of a value with copies.
func unshare(v reflect.Value) {
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			if field := v.Field(i); field.CanSet() {
				unshare(field)
			}
		}
	case reflect.Pointer:
		if !v.IsNil() {
			v.Set(deepCopy(v.Elem()).Addr())
		}
	case reflect.Slice:
		if v.IsNil() {
			return
		}
		v.Set(reflect.AppendSlice(reflect.MakeSlice(v.Type(), 0, v.Len()), v))
		if v.Type().Elem().Kind() == reflect.String {
			return
		}
		for i := range v.Len() {
			unshare(v.Index(i))
		}
	case reflect.Map:
		if v.IsNil() {
			return
		}
		copied := reflect.MakeMapWithSize(v.Type(), v.Len())
		for key, value := range v.Seq2() {
			copied.SetMapIndex(key, deepCopy(value))
		}
		v.Set(copied)
	}
}

func deepCopy(v reflect.Value) reflect.Value {
	copied := reflect.New(v.Type()).Elem()
	copied.Set(v)
	unshare(copied)
	return copied
}
