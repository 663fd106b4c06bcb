package bubbletest

import (
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
)

// Test is synctest.Test, made safe for the race detector.
func Test(t *testing.T, test func(*testing.T)) {
	t.Helper()
	if underRace {
		bubbles.enter()
		defer bubbles.leave()
	}
	synctest.Test(t, test)
}

// Prepare calls create outside any bubble, with the GOMAXPROCS that bubbles will have. It is for shared objects that depend
// on that number, and whose channels must not belong to one bubble.
func Prepare(create func()) {
	if underRace {
		bubbles.enter()
		defer bubbles.leave()
	}
	create()
}

var bubbles processorLimit

// processorLimit keeps GOMAXPROCS at one from the first of several parallel tests to the last.
type processorLimit struct {
	mu      sync.Mutex
	holders int
	former  int
}

func (l *processorLimit) enter() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.holders == 0 {
		l.former = runtime.GOMAXPROCS(1)
	}
	l.holders++
}

func (l *processorLimit) leave() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.holders--
	if l.holders == 0 {
		runtime.GOMAXPROCS(l.former)
	}
}
