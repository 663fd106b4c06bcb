package snapshot

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"
	"unsafe"

	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// storeOfRecords returns a store with that many snapshots, which have no content.
func storeOfRecords(t *testing.T, count int) *Store {
	t.Helper()
	store, err := NewLocalStore(t.TempDir()).Open(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	spec := specs.Spec{
		Name: "till", Disks: []specs.Disk{{Name: "root"}}, NICs: []specs.NIC{{IP: []string{"192.0.2.2"}}}, TPM: new(true),
		Labels: map[string]string{"role": "till"}, CloudInit: &cloudinit.CloudInit{User: "clerk"},
	}
	for i := range count {
		record := Record{ID: strings.Repeat("A", 25) + fmt.Sprint(i), VM: "guest", Name: fmt.Sprint("s", i), Time: time.Now(), Spec: spec, Before: []string{"parent"}}
		_, err := store.Put(t.Context(), PutRequest{Record: record, CheckConsistent: func() error { return nil }}, func(int64) {})
		if err != nil {
			t.Fatal(err)
		}
	}
	return store
}

func mustList(t *testing.T, store *Store) []Snapshot {
	t.Helper()
	list, err := store.List(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return list
}

func TestRecordsAreDecodedOnce(t *testing.T) {
	store := storeOfRecords(t, 3)
	first := mustList(t, store)
	if err := store.Remove(t.Context(), first[0].Key); err != nil {
		t.Fatal(err)
	}

	second := mustList(t, store)
	if len(second) != 2 || len(store.records.entries) != 2 {
		t.Fatalf("%d snapshots are listed, and %d cached", len(second), len(store.records.entries))
	}
	for i := range second {
		if unsafe.StringData(second[i].ID) != unsafe.StringData(first[i+1].ID) {
			t.Errorf("the record of %s was decoded again", second[i].Name)
		}
	}
}

func TestListedSnapshotMayBeChanged(t *testing.T) {
	store := storeOfRecords(t, 1)
	snap := mustList(t, store)[0]
	want, err := store.Get(t.Context(), snap.Key)
	if err != nil {
		t.Fatal(err)
	}

	snap.Before[0] = "other"
	snap.Spec.Disks[0].Name = "other"
	snap.Spec.NICs[0].IP[0] = "other"
	snap.Spec.Labels["role"] = "other"
	snap.Spec.CloudInit.User = "other"
	*snap.Spec.TPM = false

	if got := mustList(t, store)[0]; !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
