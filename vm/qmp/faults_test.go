package qmp_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/qmp"
	"vmctl/vm/qmp/qmptest"
)

// The tests in this file need a misbehaving QEMU, so they run only against the fake.

func startScripted(t *testing.T) *qmptest.Server {
	t.Helper()
	t.Cleanup(func() { assertNoGoroutines(t) })
	return qmptest.StartServer(t)
}

func TestDialFailures(t *testing.T) {
	dir := t.TempDir()
	_, err := qmp.Dial(testContext(t), filepath.Join(dir, "none"), nil)
	wantError(t, err, os.ErrNotExist)

	stale := qmptest.StartServer(t)
	stale.Kill()
	_, err = qmp.Dial(testContext(t), stale.SocketPath(), nil)
	wantError(t, err, syscall.ECONNREFUSED)

	for name, test := range map[string]struct {
		greeting string
		want     error
	}{
		"text":           {"220 mail.example.com ESMTP", qmp.ErrNotQMP},
		"other JSON":     {`{"hello": "world"}`, qmp.ErrNotQMP},
		"number":         {`42`, qmp.ErrNotQMP},
		"wrong type":     {`{"QMP": "yes"}`, qmp.ErrNotQMP},
		"stray for ever": {strings.Repeat(`{"return": {}, "id": 7}`, 2000), qmp.ErrNotQMP},
		"silence":        {"", context.DeadlineExceeded},
	} {
		t.Run(name, func(t *testing.T) {
			s := qmptest.NewUnstartedServer(t)
			s.Greeting = test.greeting
			s.Listen(t)
			_, err := qmp.Dial(timeoutContext(t, 200*time.Millisecond), s.SocketPath(), nil)
			wantError(t, err, test.want)
			assertNoGoroutines(t)
		})
	}
	t.Run("hangs up", func(t *testing.T) {
		path := filepath.Join(os.TempDir(), fmt.Sprintf("qmp-%d", os.Getpid()))
		l, err := net.Listen("unix", path)
		check(t, err)
		defer l.Close()
		go func() {
			if conn, err := l.Accept(); err == nil {
				_ = conn.Close()
			}
		}()
		_, err = qmp.Dial(testContext(t), path, nil)
		wantError(t, err, qmp.ErrClosed)
	})
}

// Dial skips replies and events for an earlier client that arrive before the greeting.
func TestDialSkipsStaleMessages(t *testing.T) {
	s := qmptest.NewUnstartedServer(t)
	s.Greeting = `{"return": {"status": "wrong"}, "id": "1"}` + "\r\n" + `{"event": "STOP"}` +
		qmptest.QEMU72Greeting + `{"error": {"class": "GenericError", "desc": "x"}, "id": "0"}`
	s.Listen(t)
	s.SetReply("query-status", map[string]any{"status": "running", "running": true})
	status, err := qmp.QueryStatus(testContext(t), dial(t, s.SocketPath()))
	check(t, err)
	if !status.Running {
		t.Errorf("status is %+v", status)
	}
}

// While one command hangs, later commands stay queued, and those that time out are never sent.
func TestHangingCommandBlocksQueue(t *testing.T) {
	s := startScripted(t)
	free := make(chan struct{})
	s.Handle("stop", func(call *qmptest.Call) (any, error) {
		select {
		case <-free:
		case <-call.Done():
		}
		return nil, nil
	})
	s.SetReply("query-version", map[string]any{})
	ctx := testContext(t)
	c := dial(t, s.SocketPath())
	stopped := make(chan error, 1)
	go func() { stopped <- qmp.Stop(ctx, c) }()
	waitFor(t, "stop", func() bool { return len(s.Calls("stop")) == 1 })
	for range 20 { // more than QEMU's read-ahead queue
		wantError(t, c.Execute(timeoutContext(t, time.Millisecond), "query-version", nil, nil), qmp.ErrNotSent)
	}
	close(free)
	check(t, <-stopped)
	if n := len(s.Calls("query-version")); n != 0 {
		t.Errorf("%d abandoned commands were executed", n)
	}
}

func TestHugeReplyAndExactNumbers(t *testing.T) {
	s := startScripted(t)
	const big = 4 << 20
	s.SetReply("huge", strings.Repeat("x", big))
	s.SetReply("numbers", json.RawMessage(`{"a": 9007199254740993, "b": 18446744073709551615, "c": 0.1000000000000000055}`))
	c := dial(t, s.SocketPath())
	ctx := testContext(t)
	var text string
	check(t, c.Execute(ctx, "huge", nil, &text))
	if len(text) != big {
		t.Errorf("%d bytes of %d", len(text), big)
	}
	var loose map[string]any
	check(t, c.Execute(ctx, "numbers", nil, &loose))
	if got := fmt.Sprintf("%v %v %v", loose["a"], loose["b"], loose["c"]); got != "9007199254740993 18446744073709551615 0.1000000000000000055" {
		t.Errorf("numbers are %s", got)
	}
	var wrong struct{ A string }
	if err := c.Execute(ctx, "numbers", nil, &wrong); err == nil || errors.Is(err, qmp.ErrClosed) {
		t.Errorf("reply of the wrong type: %v", err)
	}
	check(t, c.Execute(ctx, "numbers", nil, nil))
	wantError(t, c.Execute(ctx, "numbers", make(chan int), nil), qmp.ErrNotSent)
	check(t, c.Execute(ctx, "numbers", nil, nil)) // the failed call released the slot
}

func TestProtocolViolation(t *testing.T) {
	for name, garbage := range map[string]string{
		"text":              "Segmentation fault\n",
		"array":             "[1]",
		"wrong type":        `{"event": {}}`,
		"error without id":  `{"error": {"class": "GenericError", "desc": "JSON parse error"}}`,
		"return without id": `{"return": {}}`,
	} {
		t.Run(name, func(t *testing.T) {
			s := startScripted(t)
			s.Handle("stop", func(*qmptest.Call) (any, error) {
				s.SendRaw([]byte(garbage))
				return nil, qmptest.ErrNoReply
			})
			c := dial(t, s.SocketPath())
			wantError(t, qmp.Stop(testContext(t), c), qmp.ErrClosed, qmp.ErrProtocol)
			wantError(t, c.Err(), qmp.ErrClosed, qmp.ErrProtocol)
		})
	}
	t.Run("strange but harmless", func(t *testing.T) {
		s := startScripted(t)
		s.SetReply("stop", nil)
		c := dial(t, s.SocketPath())
		s.SendRaw([]byte(`{"future": 1} {"return": {}, "id": 3} {"return": {}, "id": "nobody"} {"error": {}, "id": null}`))
		check(t, qmp.Stop(testContext(t), c))
	})
	t.Run("half a reply", func(t *testing.T) {
		s := startScripted(t)
		s.Handle("stop", func(call *qmptest.Call) (any, error) {
			s.SendRaw([]byte(`{"return": {"x`))
			s.Hangup()
			return nil, qmptest.ErrNoReply
		})
		wantError(t, qmp.Stop(testContext(t), dial(t, s.SocketPath())), qmp.ErrClosed)
	})
}

// Close fails both outstanding and queued calls.
func TestCloseWakesCalls(t *testing.T) {
	s := startScripted(t)
	s.Handle("stop", func(call *qmptest.Call) (any, error) {
		<-call.Done()
		return nil, nil
	})
	c := dial(t, s.SocketPath())
	results := make(chan error, 3)
	for range 3 { // one outstanding, two queued
		go func() { results <- qmp.Stop(context.Background(), c) }()
	}
	waitFor(t, "stop", func() bool { return len(s.Calls("stop")) == 1 })
	check(t, c.Close())
	check(t, c.Close())
	for range 3 {
		wantError(t, <-results, qmp.ErrClosed)
	}
	wantError(t, c.Err(), qmp.ErrClosed)
}

// A QEMU that does not read blocks neither the caller nor Close, even for a large command.
func TestBlockedWriter(t *testing.T) {
	s := startScripted(t)
	c := dial(t, s.SocketPath())
	s.Freeze()
	large := map[string]string{"x": strings.Repeat("x", 1<<20)}
	err := c.Execute(timeoutContext(t, 500*time.Millisecond), "stop", large, nil)
	wantError(t, err, context.DeadlineExceeded)
	if errors.Is(err, qmp.ErrNotSent) {
		t.Fatal("the machine is too slow for this test")
	}
	check(t, c.Close())
}
