package repository

import (
	"crypto/rand"
	"errors"
	"testing"
)

// TestQuota checks that a snapshot beyond the quota is refused, that existing snapshots survive,
// and that a prune frees space again.
func TestQuota(t *testing.T) {
	directory := &DirectoryBackend{Path: t.TempDir()}
	backend := NewQuotaBackend(directory, 3<<20)
	r, err := Init(t.Context(), backend, Options{Exclusive: true})
	if err != nil {
		t.Fatal(err)
	}
	store := func() (Snapshot, error) {
		data := make([]byte, 2<<20)
		_, _ = rand.Read(data)
		w, err := r.BeginSnapshot(t.Context(), nil)
		if err != nil {
			return Snapshot{}, err
		}
		if err = w.AddStream(t.Context(), "disk", int64(len(data)), BytesSource(data), nil); err == nil {
			var made Snapshot
			if made, err = w.Commit(t.Context(), SnapshotDescription{Guest: "guest"}); err == nil {
				return made, nil
			}
		}
		return Snapshot{}, errors.Join(err, w.Abort())
	}
	first, err := store()
	if err != nil {
		t.Fatal(err)
	}
	if used, err := backend.UsedBytes(t.Context()); err != nil || used < 2<<20 || used > 3<<20 {
		t.Errorf("%d bytes are used: %v", used, err)
	}
	if _, err := store(); !errors.Is(err, ErrFull) {
		t.Fatalf("beyond the limit: %v", err)
	}
	if _, err := r.Get(t.Context(), first.ID); err != nil {
		t.Error(err)
	}
	if err := r.Remove(t.Context(), first.ID); err != nil {
		t.Fatal(err)
	}
	if _, err := r.Prune(t.Context()); err != nil {
		t.Fatal(err)
	}
	if _, err := store(); err != nil {
		t.Errorf("after a prune: %v", err)
	}
	// Another host sees the same snapshots.
	other, err := Open(t.Context(), directory, Options{Exclusive: true})
	if err != nil {
		t.Fatal(err)
	}
	if left, err := other.Snapshots(t.Context()); err != nil || len(left) != 1 {
		t.Errorf("there are %d snapshots: %v", len(left), err)
	}
}

func TestFullRepositoryShrinks(t *testing.T) {
	t.Parallel()
	backend := NewQuotaBackend(&DirectoryBackend{Path: t.TempDir()}, 300<<10)
	backend.ExemptsPrunes = true
	r := got(Init(t.Context(), backend, Options{}))(t)
	disk := noise(1, 256<<10)
	old := storeSnapshot(t, r, nil, disk, nil)
	storeSnapshot(t, r, nil, disk[:128<<10], nil)
	must(t, r.Remove(t.Context(), old.ID))
	if done := got(r.Prune(t.Context()))(t); done.Freed < 100<<10 {
		t.Errorf("the prune has freed %d bytes", done.Freed)
	}
}
