package guard

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

// pipeListener accepts the connections that a test sends to it.
type pipeListener struct {
	net.Listener
	conns chan net.Conn
	ctx   context.Context
}

func (l pipeListener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

func (pipeListener) Close() error { return nil }

func TestSentinel(t *testing.T) {
	for name, test := range map[string]struct {
		then  func(agent net.Conn, endQEMU func())
		stays bool
	}{
		"the agent stays":      {func(net.Conn, func()) {}, true},
		"the agent ends":       {func(agent net.Conn, _ func()) { agent.Close() }, false},
		"QEMU ends":            {func(_ net.Conn, endQEMU func()) { endQEMU() }, true},
		"QEMU ends soon after": {func(agent net.Conn, endQEMU func()) { agent.Close(); time.Sleep(ActivityLogDeleteDelay / 2); endQEMU() }, true},
		"QEMU ends much later": {func(agent net.Conn, endQEMU func()) { agent.Close(); time.Sleep(2 * ActivityLogDeleteDelay); endQEMU() }, false},
	} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				ctx, endQEMU := context.WithCancel(t.Context())
				defer endQEMU()
				file, listener := filepath.Join(t.TempDir(), "log"), pipeListener{conns: make(chan net.Conn), ctx: ctx}
				go (&sentinelServer{file, listener}).run(ctx, slog.New(slog.DiscardHandler))
				agent, guard := net.Pipe()
				listener.conns <- guard
				_, err := agent.Read(make([]byte, 1))
				if err := errors.Join(err, os.WriteFile(file, nil, 0o600)); err != nil {
					t.Fatal(err)
				}
				test.then(agent, endQEMU)
				time.Sleep(time.Minute)
				if _, err := os.Stat(file); (err == nil) != test.stays {
					t.Errorf("the file should stay: %v; stat: %v", test.stays, err)
				}
			})
		})
	}
}

// TestSentinelGreetsAtOnce reconnects as an agent does while its guest is paused for new disk mirrors.
func TestSentinelGreetsAtOnce(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		file, listener := filepath.Join(t.TempDir(), "log"), pipeListener{conns: make(chan net.Conn), ctx: t.Context()}
		go (&sentinelServer{file, listener}).run(t.Context(), slog.New(slog.DiscardHandler))
		connect := func() net.Conn {
			agent, guard := net.Pipe()
			began := time.Now()
			listener.conns <- guard
			if _, err := agent.Read(make([]byte, 1)); err != nil || time.Since(began) > 0 {
				t.Errorf("the greeting took %v: %v", time.Since(began), err)
			}
			if _, err := os.Stat(file); err == nil {
				t.Error("the former log has outlasted the greeting")
			}
			if err := os.WriteFile(file, nil, 0o600); err != nil {
				t.Error(err)
			}
			return agent
		}
		connect().Close()
		connect()
		time.Sleep(time.Minute)
		if _, err := os.Stat(file); err != nil {
			t.Errorf("the new log was deleted: %v", err)
		}
	})
}
