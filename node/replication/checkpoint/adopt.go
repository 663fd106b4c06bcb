package checkpoint

import (
	"context"
	"fmt"
	"time"

	"vmctl/vm/wait"
)

// reconnectTimeout is how long a restarted agent waits for QEMU to reconnect a disk mirror that
// blocks a guest write. QEMU retries after 1, 2, 4 and 8 s. The timeout covers the first retry,
// plus the time to connect and resend the write.
const (
	reconnectTimeout      = firstReconnectDelay + 250*time.Millisecond
	firstReconnectDelay   = time.Second
	reconnectPollInterval = 20 * time.Millisecond
)

// AdoptDiskMirrors takes over the QEMU mirror jobs of a previous agent, whose resync bitmap must
// have been loaded. It succeeds only if no write has bypassed the jobs; after an error the caller
// must call StartDiskMirrors. The replica must be durably outdated, because blocked guest writes
// now complete without reaching the peer.
//
// QEMU blocks a write while its mirror is disconnected, and resends the write to the next process
// that serves the socket. If QEMU times out first, the job fails permanently, which Check detects.
// A disk whose mirror has not reconnected yet is intact if it has no write in flight, because its
// next write triggers the reconnect.
func (p *Protector) AdoptDiskMirrors(ctx context.Context) error {
	if p.replicator == nil {
		return nil
	}
	p.replicator.MarkReplicaOutdated()
	for began := time.Now(); ; {
		loaded, disconnected := p.replicator.ResyncBitmapLoaded()
		if !loaded {
			return fmt.Errorf("adopt the disk mirrors: the guest's writes since the previous agent stopped are unknown")
		}
		blocked, err := p.config.Mirror.DiskWaitingForTarget(ctx, disconnected)
		if err != nil {
			return fmt.Errorf("adopt the disk mirrors: %w", err)
		}
		if blocked == "" {
			return p.afterMirrorsStart(ctx, true)
		}
		if time.Since(began) > reconnectTimeout {
			return fmt.Errorf("adopt the disk mirrors: a write to disk %s is still waiting for QEMU to reconnect", blocked)
		}
		if !wait.Sleep(ctx, reconnectPollInterval) {
			return ctx.Err()
		}
	}
}
