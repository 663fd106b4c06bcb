package vm

import (
	"context"
	"errors"
	"net"
	"os"
	"testing"
	"testing/synctest"
)

// fakeExclusive is an RunStateLocker that counts as paused while the channel holds a token.
type fakeExclusive chan struct{}

func (m fakeExclusive) WithRunStateLock(ctx context.Context, do func(context.Context) error) error {
	m <- struct{}{}
	defer func() { <-m }()
	return do(ctx)
}

func TestKeysWaitForThePause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ours, qemu := net.Pipe()
		defer ours.Close()
		m, read, written := make(fakeExclusive, 1), make(chan string, 1), make(chan error, 1)
		keys := NewPauseAwareVNCConn(t.Context(), m, ours)
		go func() { p := make([]byte, 9); n, _ := qemu.Read(p); read <- string(p[:n]) }()
		m <- struct{}{}
		go func() { _, err := keys.Write([]byte("key")); written <- err }()
		if synctest.Wait(); len(read) > 0 {
			t.Error("a key was delivered during the pause")
		}
		<-m
		if got, err := <-read, <-written; got != "key" || err != nil {
			t.Errorf("after the pause: %q, %v", got, err)
		}
		if _, err := keys.Write([]byte("unread")); !errors.Is(err, os.ErrDeadlineExceeded) || len(m) > 0 {
			t.Errorf("write to a QEMU that does not read: %v", err)
		}
	})
}
