package network

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestFramesForClientsWaitForConfirmation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		verdicts, injected := make(chan error), make(chan byte, 10)
		send, stop := startInjector(t.Context(), func(context.Context) error { return <-verdicts }, func(f frame) { injected <- f.data[0] })
		defer stop()
		expect := func(want string) {
			t.Helper()
			synctest.Wait()
			got := ""
			for len(injected) > 0 {
				got += string(<-injected)
			}
			if got != want {
				t.Errorf("injected %q, want %q", got, want)
			}
		}
		send([]frame{{data: []byte("a")}, {data: []byte("g"), toGuest: true}})
		expect("g")
		send([]frame{{data: []byte("b")}}) // the confirmation in progress is older than this frame
		verdicts <- nil
		expect("a")
		verdicts <- errors.New("the peer has taken the guest over")
		expect("")
		send([]frame{{data: []byte("c")}})
		verdicts <- nil
		expect("c")
	})
}

func TestReplacedHostProbesNoClient(t *testing.T) {
	t.Parallel()
	w := newTestNet(t)
	before := w.run(t, nil)
	w.connect(t, 0)
	asked := make(chan struct{}, 2)
	w.run(t, &ResumedGuestConfig{Connections: before.waitForConns(t, 1), WaitRunning: func(context.Context) error { return nil },
		ConfirmOwnership: func(context.Context) error {
			select {
			case asked <- struct{}{}:
			default:
			}
			return errors.New("the peer has taken the guest over")
		}})
	for range cap(asked) { // a client that got its probe would answer, and get no second one
		select {
		case <-asked:
		case <-time.After(10 * time.Second):
			t.Fatal("the probe for the client left without a confirmation")
		}
	}
}
