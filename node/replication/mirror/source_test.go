package mirror

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

func TestDamagedSourceIsNotHeldAgainstTheReplica(t *testing.T) {
	const size = 4 << 20
	errCut := errors.New("cut short")
	for name, lostFrom := range map[string]int{"a hole": 0, "a part of a batch": size - 100} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				var isCut atomic.Bool
				g := newRig(t, size, func(o *Options) {
					o.CheckSource = func(context.Context) error {
						if isCut.Load() {
							return errCut
						}
						return nil
					}
				})
				defer g.stop()
				g.attachAndSync(t)

				g.live[0].mu.Lock()
				intact := slices.Clone(g.live[0].bytes)
				clear(g.live[0].bytes[lostFrom:])
				g.live[0].mu.Unlock()
				isCut.Store(true)

				_, err := g.owner.Verify(t.Context(), ignoreProgress)
				if outdated, _ := g.counts(); !errors.Is(err, errCut) || outdated != 0 {
					t.Fatalf("the verification returns %v, and has outdated the replica %d times", err, outdated)
				}

				must(t, (&device{r: g.owner, index: 0}).Discard(0, size, false)) // makes the resync compare everything
				time.Sleep(time.Second)
				replica := make([]byte, size)
				_, err = g.replicas[names[0]].ReadAt(replica, 0)
				must(t, err)
				if !bytes.Equal(replica, intact) {
					t.Error("the resync has copied the damage")
				}
			})
		})
	}
}
