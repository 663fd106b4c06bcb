package repository

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"
)

func proceed() error { return nil }

func TestChangeKey(t *testing.T) {
	t.Parallel()
	old, next := []byte("old"), []byte(NewKey()+"\n")
	r, backend := newRepository(t, Options{Key: old})
	if err := r.ChangeKey(t.Context(), nil, proceed); !errors.Is(err, ErrWrongKey) {
		t.Errorf("ChangeKey to an empty key: got %v, want ErrWrongKey", err)
	}
	path := filepath.Join(backend.Path, headerFile)
	stolenHeader := got(os.ReadFile(path))(t)
	must(t, r.ChangeKey(t.Context(), next, proceed))
	later := storeSnapshot(t, r, nil, noise(1, 100), nil)
	for _, file := range []string{headerFile, headerCopyFile} {
		if _, err := Open(t.Context(), backend, Options{Key: old}); !errors.Is(err, ErrWrongKey) {
			t.Errorf("open %s with the old key: got %v, want ErrWrongKey", file, err)
		}
		checkEqual(t, "by the new key", readDisk(t, got(Open(t.Context(), backend, Options{Key: next}))(t), later), noise(1, 100))
		must(t, os.Truncate(path, 10)) // Open falls back to the copy
	}
	must(t, os.WriteFile(path, stolenHeader, 0o600)) // the manual warns of this
	checkEqual(t, "by the old key and header", readDisk(t, got(Open(t.Context(), backend, Options{Key: old}))(t), later), noise(1, 100))
}

func TestOnlyOneOfTwoKeyChangesSucceeds(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{Key: []byte("old")})
	must(t, r.writeNotice(t.Context(), notice{Kind: noticeHeaderLock, Time: r.now().Add(-headerLockTimeout - time.Second), id: newID()}))
	other := got(Open(t.Context(), backend, Options{Key: []byte("old")}))(t)
	expectRefusal := func() error {
		if err := other.ChangeKey(t.Context(), []byte("second"), proceed); !errors.Is(err, ErrHeaderBusy) {
			t.Errorf("got %v, want ErrHeaderBusy", err)
		}
		return nil
	}
	must(t, r.ChangeKey(t.Context(), []byte("first"), expectRefusal))
	must(t, expectRefusal())
	got(Open(t.Context(), backend, Options{Key: []byte("first")}))(t)
}

func TestChangeKeySparesADiskThatIsSwappedIn(t *testing.T) {
	t.Parallel()
	monday, mounted := newRepository(t, Options{Key: []byte("monday")})
	_, tuesday := newRepository(t, Options{Key: []byte("tuesday")})
	swap := func() error { return errors.Join(os.RemoveAll(mounted.Path), os.Rename(tuesday.Path, mounted.Path)) }
	if err := monday.ChangeKey(t.Context(), []byte("new"), swap); !errors.Is(err, ErrLockExpired) {
		t.Errorf("got %v, want ErrLockExpired", err)
	}
	got(Open(t.Context(), mounted, Options{Key: []byte("tuesday")}))(t)
}

// failingPuts fails every Put after the allowed ones.
type failingPuts struct {
	Backend
	allowed int
}

func (b *failingPuts) Put(ctx context.Context, name string, data []byte) error {
	if b.allowed--; b.allowed < 0 {
		return ErrUnreachable
	}
	return b.Backend.Put(ctx, name, data)
}

func TestInterruptedKeyChangeLeavesTheOldKey(t *testing.T) {
	t.Parallel()
	_, backend := newRepository(t, Options{Key: []byte("old")})
	const puts = 3 // the lock and both headers
	for allowed := range puts + 1 {
		r := got(Open(t.Context(), &failingPuts{backend, allowed}, Options{Key: []byte("old")}))(t)
		if err := r.ChangeKey(t.Context(), []byte("new"), proceed); (err == nil) != (allowed == puts) {
			t.Fatalf("after %d writes: %v", allowed, err)
		}
	}
	got(Open(t.Context(), backend, Options{Key: []byte("new")}))(t)
}
