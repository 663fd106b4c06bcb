package mirror

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestWriteDoesNotWaitForAPeerThatIsGivenUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, nil)
		for _, isGivenUp := range []bool{true, false} { // a new link starts over
			link := g.attach()
			expectPhase(g, InSync)
			link.cut()
			began, done := time.Now(), make(chan error, 1)
			go func() { done <- g.write(1, []byte("hello"), 4000) }()
			if synctest.Wait(); isGivenUp {
				g.owner.GiveUpPeer()
			}
			must(t, <-done)
			if waited := time.Since(began); (waited == 0) != isGivenUp || !g.owner.State().Outdated {
				t.Errorf("given up: %t; the write waited %v, and the state is %+v", isGivenUp, waited, g.owner.State())
			}
		}
		g.resyncAndStop(t)
	})
}
