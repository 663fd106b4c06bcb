package checkpoint

import (
	"context"
	"errors"
	"log/slog"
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
		"ft":     {time.Millisecond, "bootable commit commit synced commit commit synced"},
	} {
		t.Run(name, func(t *testing.T) {
			guest := newFakeGuest(t, 1<<20, nil)
			p, dial := guest.protect(t, nil)
			var steps []string
			errSynced := errors.New("synced")
			p.config.CheckpointPolicy = fixedPolicy{budget: OutputBufferingBudget{Latency: test.latency}}
			replicaStateOf(p).markBootable = func(context.Context) (bool, error) { steps = append(steps, "bootable"); return true, nil }
			replicaStateOf(p).markOutdated = func(ctx context.Context) error {
				if guest.replica.HasCommittedSinceOpen() {
					t.Error("the replica was outdated only after it had committed a checkpoint")
				}
				steps = append(steps, "outdated")
				return nil
			}
			replicaStateOf(p).markInSync = func(context.Context) error { return errSynced }
			for range 2 { // the second link finds a checkpoint, from which a failover must not resume yet
				commits := 0
				p.config.Output = &fakeOutput{released: func() {
					if commits++; commits <= 2 { // further checkpoints run concurrently with MarkInSync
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

// unbufferedAtFirst is an output buffer that holds nothing before StartBuffering.
type unbufferedAtFirst struct {
	fakeOutput
	isBuffering bool
}

func (o *unbufferedAtFirst) StartBuffering(context.Context) (bool, error) {
	o.isBuffering = true
	return true, nil
}
func (o *unbufferedAtFirst) AssignToCheckpoint(uint64) bool { return o.isBuffering }

// TestUnbufferedCheckpointIsNotResumed checks that a guest with output buffering can fail over during its first two
// checkpoints, and is booted until the second.
func TestUnbufferedCheckpointIsNotResumed(t *testing.T) {
	guest := newFakeGuest(t, 1<<20, nil)
	p, dial := guest.protect(t, nil)
	errSynced := errors.New("synced")
	var boots []bool
	p.config.CheckpointPolicy = fixedPolicy{budget: OutputBufferingBudget{Latency: time.Millisecond}}
	replicaStateOf(p).markBootable = func(context.Context) (bool, error) { return true, nil }
	replicaStateOf(p).markOutdated = func(context.Context) error { return errors.New("the replica was outdated") }
	replicaStateOf(p).markInSync = func(context.Context) error { return errSynced }
	p.config.Output = &unbufferedAtFirst{fakeOutput: fakeOutput{released: func() { boots = append(boots, guest.replica.IsReceivingMigrationRounds()) }}}
	if err := p.ReplicateOverLink(t.Context(), nil, dial, everyMillisecond); !errors.Is(err, errSynced) || !boots[0] || boots[1] {
		t.Errorf("the link ended with %v; after each checkpoint, a failover boots the guest: %v", err, boots)
	}
}

// TestRoundsLeaveFailoverToTheDisks checks the Protector from WithCheckpoints, whose link says nothing about the replica's disks.
func TestRoundsLeaveFailoverToTheDisks(t *testing.T) {
	replica := &fakeReplicaState{markBootable: func(context.Context) (bool, error) { return true, nil }}
	config := ProtectorConfig{Replica: replica, Log: slog.New(slog.DiscardHandler)}
	rounds, err := new(Protector).WithCheckpoints(config)
	if err != nil {
		t.Fatal(err)
	}
	defer rounds.Close()

	watch, err := rounds.markBootable(t.Context())
	if watch != nil || err != nil {
		t.Errorf("the rounds have tried to enable a failover: %v", err)
	}
}
