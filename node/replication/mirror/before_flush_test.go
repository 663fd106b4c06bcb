package mirror

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"vmctl/store/bubbletest"
	"vmctl/vm/qmp"
)

// TestRequestWaitsForBeforeFlush catches a gate that closes only after the flush has completed.
func TestRequestWaitsForBeforeFlush(t *testing.T) {
	for name, request := range map[string]func(*Replicator) error{
		"a flush":                      func(r *Replicator) error { return requestLog{r: r}.Flush() },
		"zeroes without a request log": func(r *Replicator) error { return (&device{r: r}).Discard(0, 512, true) },
		"a write without a request log": func(r *Replicator) error {
			result := make(chan error)
			(&device{r: r}).StartWrite(make([]byte, 512), 0, func(err error) { result <- err })
			return <-result
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				gateHasClosed := make(chan struct{})
				nothing := func(context.Context) error { return nil }
				r, err := New(Options{
					Guest: "g", Outdated: true, MarkReplicaInSync: nothing, MarkReplicaOutdated: nothing, BeforeFlush: func() { <-gateHasClosed },
					Disks: []Disk{{Name: "vda", Size: 1 << 20, OpenLiveDisk: func(context.Context) (LiveDiskReader, error) { return nil, errClosed }}},
				}, discardLogger())
				must(t, err)

				var hasCompleted atomic.Bool
				go func() { hasCompleted.Store(request(r) == nil) }()
				synctest.Wait()
				if hasCompleted.Load() {
					t.Error("the request has completed while the gate was open")
				}

				close(gateHasClosed)
				synctest.Wait()
				if !hasCompleted.Load() {
					t.Error("the request has not completed")
				}
			})
		})
	}
}

func (g *loggedGuest) flushesDuring(do func()) int64 {
	before := g.flushes.Load()
	do()
	return g.flushes.Load() - before
}

func (g *loggedGuest) stopCPUs() { must(g.t, qmp.Stop(g.t.Context(), g.mirror.Monitor)) }

// TestQEMUReportsEveryFlush includes a flush with nothing new. It follows a checkpoint's own flush, and may still promise
// writes that the partner would roll back.
func TestQEMUReportsEveryFlush(t *testing.T) {
	g := startLoggedGuest(t)
	for _, step := range []struct {
		command string
		isFlush bool
	}{
		{"write -P 1 0 4k", false},
		{"flush", true},
		{"flush", true},
		{"write -f -P 2 8k 4k", true},
		{"write -z 0 4k", false},
		{"write -z -f 0 4k", true},
	} {
		if n := g.flushesDuring(func() { g.request(step.command) }); (n > 0) != step.isFlush {
			t.Errorf("%s: %d flushes were reported", step.command, n)
		}
	}

	g.request("write -P 3 0 4k")
	g.stopCPUs()
	if g.flushesDuring(func() { g.request("flush") }) == 0 {
		t.Error("a flush after QEMU's own was not reported")
	}
}

// TestStopsFlushEquallyOften checks how package checkpoint tells QEMU's own flushes from the guest's.
func TestStopsFlushEquallyOften(t *testing.T) {
	g := startLoggedGuest(t)
	must(t, qmp.Cont(t.Context(), g.mirror.Monitor))
	g.request("write -P 1 0 4k")

	first := g.flushesDuring(g.stopCPUs)
	second := g.flushesDuring(g.stopCPUs)
	if first == 0 || first != second {
		t.Errorf("the stop of a running guest with new writes has flushed %d times, and the next %d times", first, second)
	}
}
