package qmp_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"
	"testing/iotest"
	"time"

	"vmctl/vm/qmp"
)

const saves = 100

// Repeated saves leak no descriptors in QEMU, and each state is complete and does not grow. For
// half of the saves the guest stays stopped, as if its user had paused it.
func TestStateFileLeaksNothing(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		ctx := testContext(t)
		q := start(t)
		c := dial(t, q.path)
		before := q.files()
		s, err := qmp.NewDeviceStateFile(ctx, c)
		check(t, err)
		var first, state []byte
		for i := range saves {
			if i >= saves/2 {
				check(t, qmp.Stop(ctx, c))
			}
			state, err = s.Save(ctx, state)
			check(t, err)
			if i == 0 {
				first = bytes.Clone(state)
			}
			if i < saves/2 && !bytes.Equal(state, first) {
				t.Fatalf("save %d of a machine that never ran (%d bytes) differs from the first (%d)", i, len(state), len(first))
			}
			if len(state) < len(first)/2 || len(state) > len(first)*2 {
				t.Fatalf("save %d has %d bytes, the first %d", i, len(state), len(first))
			}
			if now := q.files(); now != before+1 {
				t.Fatalf("%d files open after save %d, %d before", now, i, before)
			}
			if i >= saves/2 {
				check(t, qmp.Cont(ctx, c))
			}
		}
		check(t, s.Close(ctx))
		if now := q.files(); now != before {
			t.Errorf("%d files open at the end, %d before", now, before)
		}
	})
}

// RemoveStaleFDSets removes leftover fdsets once the guest runs, and keeps those of others.
func TestRemoveStaleFDs(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		ctx := testContext(t)
		q := start(t)
		c := dial(t, q.path)
		before := q.files()
		f, err := os.CreateTemp(t.TempDir(), "")
		check(t, err)
		defer f.Close()
		for range 3 { // simulate killed agents
			left, err := qmp.NewDeviceStateFile(ctx, c)
			check(t, err)
			_, err = left.Save(ctx, nil)
			check(t, err)
		}
		foreign := struct {
			Opaque string `json:"opaque"`
		}{"someone else's"}
		check(t, c.ExecuteWithFile(ctx, "add-fd", foreign, nil, f))
		if now := q.files(); now != before+4 {
			t.Errorf("%d files open after 4 were passed, %d before", now, before)
		}
		check(t, qmp.Cont(ctx, c))
		removed, err := qmp.RemoveStaleFDSets(ctx, c)
		check(t, err)
		if now := q.files(); now != before+1 {
			t.Errorf("%d files open with one unrelated fd, %d before; %d removed", now, before, removed)
		}
	})
}

// After an abandoned save, which QEMU may still be writing, the next save uses a new file.
func TestStateFileAfterAbandonedSave(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		ctx := testContext(t)
		q := start(t)
		c := dial(t, q.path)
		s, err := qmp.NewDeviceStateFile(ctx, c)
		check(t, err)
		first, err := s.Save(ctx, nil)
		check(t, err)
		q.freeze()
		_, err = s.Save(timeoutContext(t, 50*time.Millisecond), nil)
		wantError(t, err, context.DeadlineExceeded)
		q.thaw()
		second, err := s.Save(ctx, nil)
		check(t, err)
		if !bytes.Equal(first, second) {
			t.Errorf("states of one stopped machine differ: %d and %d bytes", len(first), len(second))
		}
		check(t, s.Close(ctx))
	})
}

func TestLoadDeviceState(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		ctx := testContext(t)
		old := start(t)
		source := dial(t, old.path)
		check(t, qmp.Cont(ctx, source))
		check(t, qmp.Stop(ctx, source))
		s, err := qmp.NewDeviceStateFile(ctx, source)
		check(t, err)
		state, err := s.Save(ctx, nil)
		check(t, err)

		// A QEMU that is not waiting for an incoming state rejects the load.
		err = qmp.LoadDeviceState(ctx, source, bytes.NewReader(state))
		if !isGenericError(err) {
			t.Errorf("load into a machine that runs: %v", err)
		}

		q := start(t, old.ram)
		c := dial(t, q.path)
		before := q.files()
		// Unreadable or invalid data is never sent to QEMU.
		broken := io.MultiReader(bytes.NewReader(state[:100]), iotest.ErrReader(io.ErrClosedPipe))
		wantError(t, qmp.LoadDeviceState(ctx, c, broken), io.ErrClosedPipe)
		wantError(t, qmp.LoadDeviceState(ctx, c, bytes.NewReader(make([]byte, 100))), qmp.ErrNotDeviceState)

		check(t, qmp.LoadDeviceState(ctx, c, bytes.NewReader(state)))
		status, err := qmp.QueryStatus(ctx, c)
		check(t, err)
		if status.Status != qmp.StatePaused {
			t.Errorf("status after the load is %+v", status)
		}
		t2, err := qmp.NewDeviceStateFile(ctx, c)
		check(t, err)
		again, err := t2.Save(ctx, nil)
		check(t, err)
		if len(again) != len(state) {
			t.Errorf("state of %d bytes is %d bytes after a load", len(state), len(again))
		}
		check(t, qmp.Cont(ctx, c))
		check(t, t2.Close(ctx))
		if now := q.files(); now != before {
			t.Errorf("%d files open after the load, %d before", now, before)
		}
	})
}

// A truncated state makes QEMU 7.2 exit, and the error must report that.
func TestLoadOfTruncatedState(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		ctx := testContext(t)
		c := dial(t, start(t, filepath.Join(t.TempDir(), "ram")).path)
		err := qmp.LoadDeviceState(ctx, c, bytes.NewReader([]byte("QEVM\x00\x00\x00\x03")))
		var refused *qmp.Error
		if err == nil || errors.As(err, &refused) || errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("load of a truncated state: %v", err)
		}
		t.Log(err)
		if c.Err() != nil {
			wantError(t, err, qmp.ErrClosed)
		}
	})
}
