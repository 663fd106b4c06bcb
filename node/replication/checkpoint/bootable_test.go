package checkpoint

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"
)

// TestBootableReplica checks in which order a replica's failover is enabled and disabled, over two links.
func TestBootableReplica(t *testing.T) {
	for name, test := range map[string]struct {
		latency time.Duration
		want    string
	}{
		"resume": {0, "bootable commit commit synced commit commit synced"},
		"ft":     {time.Millisecond, "bootable outdated commit commit synced commit commit synced"},
	} {
		t.Run(name, func(t *testing.T) {
			guest := newFakeGuest(t, 1<<20, nil)
			p, dial := guest.protect(t, nil)
			var steps []string
			errSynced := errors.New("synced")
			p.config.OutputBufferingBudget = func() OutputBufferingBudget { return OutputBufferingBudget{Latency: test.latency} }
			p.config.MarkReplicaBootable = func(context.Context) (bool, error) { steps = append(steps, "bootable"); return true, nil }
			p.config.MarkReplicaOutdated = func(ctx context.Context) error {
				if guest.replica.HasCommittedSinceOpen() {
					t.Error("the replica was outdated only after it had committed a checkpoint")
				}
				steps = append(steps, "outdated")
				return nil
			}
			p.config.MarkReplicaInSync = func(context.Context) error { return errSynced }
			for range 2 { // the second link finds a checkpoint, from which a failover must not resume yet
				commits := 0
				p.config.Output = &fakeOutput{released: func() {
					if commits++; commits <= 2 { // further checkpoints run concurrently with MarkReplicaInSync
						steps = append(steps, "commit")
					}
				}}
				err := p.ReplicateOverLink(t.Context(), nil, dial, everyMillisecond)
				steps = append(steps, err.Error())
			}
			if got := strings.Join(steps, " "); got != test.want {
				t.Errorf("got %q, want %q", got, test.want)
			}
		})
	}
}
