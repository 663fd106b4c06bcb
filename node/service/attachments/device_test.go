package attachments

import (
	"context"
	"sync"
	"testing"
	"time"

	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots"
	"vmctl/vm/specs"
)

// silentArchive is behind a line that drops packets.
type silentArchive struct{ Archive }

func (silentArchive) OpenAttached(ctx context.Context, _ specs.Attachment) (*snapshots.DiskReader, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestReadsFailTogether(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.MustCreate(agenttest.Spec("web", specs.ProtectNone)))
		device := newDevice(t.Context(), NewAttacher(n.Base, n.Editor, silentArchive{}), g, specs.Attachment{})
		began := time.Now()
		var reads sync.WaitGroup
		for range 16 {
			reads.Go(func() {
				if _, err := device.ReadAt(make([]byte, 512), 0); err == nil {
					t.Error("a read has succeeded")
				}
			})
		}
		if reads.Wait(); time.Since(began) > readTimeout {
			t.Errorf("the reads have kept the guest from pausing for %v", time.Since(began))
		}
	})
}
