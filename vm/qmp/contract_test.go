package qmp_test

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"runtime/debug"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/vm/qmp"
)

// The tests in this file run against both the fake and a real QEMU.

func TestRunStates(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		ctx := testContext(t)
		c := dial(t, start(t).path)
		events, cancel := c.Events()
		defer cancel()

		want := func(state string, running bool) {
			t.Helper()
			s, err := qmp.QueryStatus(ctx, c)
			check(t, err)
			if s.Status != state || s.Running != running {
				t.Errorf("status is %+v, want %s", s, state)
			}
		}
		event := func(name string) qmp.Event {
			t.Helper()
			e, err := qmp.WaitEvent(ctx, events, qmp.MatchEvent(name))
			check(t, err)
			if age := time.Since(e.Time); age < -time.Minute || age > time.Minute {
				t.Errorf("%s has time %v", name, e.Time)
			}
			return e
		}
		want("prelaunch", false)
		check(t, qmp.Cont(ctx, c))
		event("RESUME")
		want(qmp.StateRunning, true)
		check(t, qmp.Stop(ctx, c))
		event("STOP")
		want(qmp.StatePaused, false)
		check(t, qmp.Stop(ctx, c)) // stopping twice is not an error
		check(t, qmp.Cont(ctx, c))
		check(t, qmp.AnnounceSelf(ctx, c))
		check(t, c.Execute(ctx, "system_powerdown", nil, nil))
		event("POWERDOWN")
		check(t, c.Execute(ctx, "system_reset", nil, nil))
		var reset struct{ Guest *bool }
		check(t, json.Unmarshal(event("RESET").Data, &reset))
		if reset.Guest == nil || *reset.Guest {
			t.Errorf("RESET has data %+v", reset)
		}

		if err := c.Execute(ctx, "quit", nil, nil); err != nil { // QEMU may exit before it replies
			wantError(t, err, qmp.ErrClosed)
		}
		event("SHUTDOWN")
		<-c.Done()
		wantError(t, c.Err(), qmp.ErrClosed)
		if _, open := <-events; open {
			for range events { // drain the remaining events
			}
		}
		wantError(t, qmp.Stop(ctx, c), qmp.ErrClosed, qmp.ErrNotSent)
	})
}

func TestErrorReplyHasClass(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		c := dial(t, start(t).path)
		for range 2 { // the connection stays usable
			err := c.Execute(testContext(t), "no-such-command", nil, nil)
			var refused *qmp.Error
			if !errors.As(err, &refused) || refused.Class != qmp.ClassCommandNotFound ||
				refused.Command != "no-such-command" || refused.Description == "" {
				t.Fatalf("error is %#v", err)
			}
			if errors.Is(err, qmp.ErrClosed) {
				t.Fatal(err)
			}
		}
		err := c.Execute(testContext(t), "remove-fd", map[string]int{"fdset-id": 12345}, nil)
		if !isGenericError(err) {
			t.Fatalf("error is %#v", err)
		}
	})
}

func TestLargeRepliesAndConcurrentCalls(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		ctx := testContext(t)
		c := dial(t, start(t).path)
		var wait sync.WaitGroup
		for range 8 {
			wait.Go(func() {
				for range 20 {
					var v struct{ QEMU struct{ Major int } }
					err := c.Execute(ctx, "query-version", nil, &v)
					if err != nil || v.QEMU.Major < 7 {
						t.Errorf("version %+v, %v", v, err)
						return
					}
					var s qmp.Status
					if s, err = qmp.QueryStatus(ctx, c); err != nil || s.Status == "" {
						t.Errorf("status %+v, %v", s, err)
						return
					}
				}
			})
		}
		var raw json.RawMessage
		check(t, c.Execute(ctx, "query-qmp-schema", nil, &raw))
		if len(raw) < 150_000 || !json.Valid(raw) {
			t.Errorf("schema of %d bytes", len(raw))
		}
		wait.Wait()
	})
}

// Calls to an unresponsive QEMU return at their deadline, and late replies are not delivered to
// other calls.
func TestDeadlines(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		q := start(t)
		c := dial(t, q.path)
		ctx := testContext(t)
		q.freeze()
		began := time.Now()
		timeout := 50 * time.Millisecond
		err := c.Execute(timeoutContext(t, timeout), "query-version", nil, nil)
		for errors.Is(err, qmp.ErrNotSent) && timeout < 5*time.Second { // the deadline passed before the command was sent
			timeout *= 2
			err = c.Execute(timeoutContext(t, timeout), "query-version", nil, nil)
		}
		wantError(t, err, context.DeadlineExceeded)
		if errors.Is(err, qmp.ErrNotSent) || !strings.Contains(err.Error(), "query-version") {
			t.Errorf("wrong error for a command that QEMU received: %v", err)
		}
		// The next command is never sent.
		err = qmp.Cont(timeoutContext(t, 50*time.Millisecond), c)
		wantError(t, err, context.DeadlineExceeded, qmp.ErrNotSent)
		canceled, cancel := context.WithCancel(ctx)
		cancel()
		wantError(t, qmp.Cont(canceled, c), context.Canceled, qmp.ErrNotSent)
		if took := time.Since(began); took > 10*time.Second {
			t.Errorf("deadlines of 50 ms took %v", took)
		}
		q.thaw()
		for range 3 {
			s, err := qmp.QueryStatus(ctx, c)
			check(t, err)
			if s.Status != "prelaunch" {
				t.Fatalf("status is %+v: a reply was mismatched, or an abandoned command was executed", s)
			}
		}
	})
}

func TestQEMUExitFailsAllCalls(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		q := start(t)
		c := dial(t, q.path)
		events, _ := c.Events()
		q.freeze()
		results := make(chan error, 4)
		for range 4 {
			go func() { results <- c.Execute(context.Background(), "query-version", nil, nil) }()
		}
		q.kill()
		for range 4 {
			wantError(t, <-results, qmp.ErrClosed)
		}
		<-c.Done()
		_, err := qmp.WaitEvent(testContext(t), events, qmp.MatchEvent("STOP"))
		wantError(t, err, qmp.ErrClosed)
		_, err = qmp.Dial(testContext(t), q.path, nil)
		if err == nil {
			t.Error("connected to a dead QEMU")
		}
	})
}

// A second client connects only after the first has left, and does not receive the first client's
// replies.
func TestOneClientAtATime(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		q := start(t)
		first := dial(t, q.path)
		_, err := qmp.Dial(timeoutContext(t, 100*time.Millisecond), q.path, nil)
		wantError(t, err, context.DeadlineExceeded)

		q.freeze() // QEMU will send this command's reply to the next client
		err = first.Execute(timeoutContext(t, 20*time.Millisecond), "query-qmp-schema", nil, nil)
		wantError(t, err, context.DeadlineExceeded)
		check(t, first.Close())
		q.thaw()
		second := dial(t, q.path)
		s, err := qmp.QueryStatus(testContext(t), second)
		check(t, err)
		if s.Status != "prelaunch" {
			t.Errorf("status is %+v", s)
		}
	})
}

func TestPassedFiles(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		ctx := testContext(t)
		q := start(t)
		c := dial(t, q.path)
		before := q.files()
		defer debug.SetGCPercent(debug.SetGCPercent(-1)) // the GC would close leaked files
		f, err := os.CreateTemp(t.TempDir(), "")
		check(t, err)
		type name struct {
			Name string `json:"fdname"`
		}
		var wait sync.WaitGroup
		for _, n := range []string{"a", "b", "c", "d"} { // no file may be lost or mixed up
			wait.Go(func() {
				if err := c.ExecuteWithFile(ctx, "getfd", name{n}, nil, f); err != nil {
					t.Error(err)
				}
			})
		}
		wait.Wait()
		check(t, f.Close())
		if now := q.files(); now != before+4 {
			t.Errorf("%d files open after passing 4, %d before", now, before)
		}
		for _, n := range []string{"a", "b", "c", "d"} {
			check(t, c.Execute(ctx, "closefd", name{n}, nil))
		}
		if now := q.files(); now != before {
			t.Errorf("%d files open at the end, %d before", now, before)
		}
		waitFor(t, "end of our own handles", func() bool { return countOpenFDs(t, f.Name()) == 0 })
		wantError(t, c.ExecuteWithFile(ctx, "getfd", name{"x"}, nil, f), qmp.ErrNotSent)
		err = c.Execute(ctx, "getfd", name{"x"}, nil)
		if !isGenericError(err) {
			t.Errorf("getfd without a file: %v", err)
		}
	})
}

// countOpenFDs returns how many descriptors this process has open for path.
func countOpenFDs(t *testing.T, path string) int {
	t.Helper()
	list, err := os.ReadDir("/proc/self/fd")
	check(t, err)
	n := 0
	for _, e := range list {
		if to, err := os.Readlink("/proc/self/fd/" + e.Name()); err == nil && to == path {
			n++
		}
	}
	return n
}

// TestCommandsSentAhead checks that a predicted command runs only when it is called, whatever comes between.
func TestCommandsSentAhead(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		ctx, path := testContext(t), start(t).path
		c := dial(t, path)
		want := func(running bool) {
			t.Helper()
			known := c.IsKnownToRun()
			status, err := qmp.QueryStatus(ctx, c)
			if check(t, err); status.Running != running || known && !running {
				t.Fatalf("the guest is %s, and known to run: %t", status.Status, known)
			}
		}
		check(t, qmp.Cont(ctx, c))
		file, err := qmp.NewDeviceStateFile(ctx, c)
		check(t, err)
		check(t, file.PredictCheckpoints(c))
		for round := range 16 {
			check(t, qmp.Stop(ctx, c))
			if round&1 != 0 {
				want(false)
			}
			_, err := file.Save(ctx, nil)
			if check(t, err); round&2 != 0 {
				want(false)
			}
			if check(t, qmp.Cont(ctx, c)); !c.IsKnownToRun() {
				t.Fatal("the guest is not known to run")
			}
			if round&4 != 0 {
				want(true)
			}
			if round&8 != 0 {
				null, err := os.Open(os.DevNull)
				check(t, err)
				check(t, c.ExecuteWithFile(ctx, "add-fd", nil, nil, null))
				check(t, null.Close())
			}
		}
		check(t, qmp.Cont(ctx, c))
		check(t, c.Close()) // leaves stop unfinished
		c = dial(t, path)
		want(true)
	})
}
