//go:build long

package checkpoint

import (
	"context"
	"encoding/binary"
	"net"
	"testing"
	"time"

	"vmctl/store/seedtest"
	"vmctl/vm/memory"
)

var invalidateRandom = seedtest.NewRand()

// TestInvalidateDuringCheckpoint checks that invalidation succeeds when the guest shuts down while
// a checkpoint is being sent, so that the guest is never resumed from that checkpoint.
func TestInvalidateDuringCheckpoint(t *testing.T) {
	const size = 4 << 20
	for n := range 4 {
		g := newFakeGuest(t, size, touch(size/memory.PageSize))
		g.write(g.ram)
		p, dial := g.protect(t, func(c net.Conn) net.Conn { return slowConn{c, 40 << 20} })
		ctx, cancel := context.WithCancel(t.Context())
		synced := make(chan struct{}, 1)
		replicaStateOf(p).markInSync = func(context.Context) error { synced <- struct{}{}; return nil }
		done := make(chan error, 1)
		go func() { done <- p.ReplicateOverLink(ctx, nil, dial, func() time.Duration { return time.Millisecond }) }()
		<-synced
		g.runLock.Lock()
		for at := 0; at < size; at += 8 {
			binary.LittleEndian.PutUint64(g.ram[at:], invalidateRandom.Uint64())
		}
		g.runLock.Unlock()
		time.Sleep(time.Duration(70*n) * time.Millisecond)
		if err := p.InvalidateCheckpoints(ctx, "the guest shut itself down"); err != nil {
			t.Errorf("InvalidateCheckpoints: %v", err)
		}
		cancel()
		<-done
	}
}
