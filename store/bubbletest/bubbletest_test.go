package bubbletest

import (
	"runtime"
	"sync"
	"testing"
	"time"
)

// With synctest.Test and -race, this crashes in ThreadSanitizer. Once it no longer does, the package can go.
func TestManyGoroutinesFireTimersAtOnce(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(4))
	Test(t, func(t *testing.T) {
		const rounds = 20_000
		began := time.Now()
		var group sync.WaitGroup
		for range 8 {
			group.Go(func() {
				for range rounds {
					// A timer that is due already fires on the thread that receives from it.
					<-time.After(0)
				}
				time.Sleep(time.Hour)
			})
		}
		group.Wait()
		if took := time.Since(began); took != time.Hour {
			t.Errorf("the bubble's clock has advanced by %v, want an hour", took)
		}
	})
}

func TestPrepareSeesTheProcessorsOfABubble(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(4))
	var prepared int
	Prepare(func() { prepared = runtime.GOMAXPROCS(0) })
	Test(t, func(t *testing.T) {
		if got := runtime.GOMAXPROCS(0); got != prepared {
			t.Errorf("GOMAXPROCS is %d in the bubble, but was %d for Prepare", got, prepared)
		}
	})
}

func TestProcessorsReturnWithTheLastBubble(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(4))
	var limit processorLimit
	limit.enter()
	limit.enter()
	limit.leave()
	if got := runtime.GOMAXPROCS(0); got != 1 {
		t.Errorf("GOMAXPROCS is %d while a bubble remains, want 1", got)
	}
	limit.leave()
	if got := runtime.GOMAXPROCS(0); got != 4 {
		t.Errorf("GOMAXPROCS is %d after the last bubble, want 4", got)
	}
}
