//go:build long

package node_test

import (
	"slices"
	"testing"
)

// TestMovedStateIsConfirmed checks that the only copy of a stopped node's state directory takes its place.
func TestMovedStateIsConfirmed(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	b.stop()
	moved := runAgent(t, b.copyOf(t))
	a.awaitPeerAt(t, moved.addr)
	eventually(t, "the event state-moved", func() bool { return slices.Contains(moved.eventKinds(t), "state-moved") })
	runAgent(t, b.config).awaitRefusalAlarm(t)
}
