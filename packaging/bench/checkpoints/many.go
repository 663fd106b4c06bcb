package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/bench/burdened"
	"vmctl/packaging/lab"
)

// collectCheckpoints returns the checkpoints of g that are committed during the next span.
func collectCheckpoints(ctx context.Context, g *burdened.BenchmarkGuest, span time.Duration) ([]api.Checkpoint, error) {
	seen, err := collectHostCheckpoints(ctx, g.A, span)
	return seen[lab.GuestName], err
}

// pollInterval is short enough relative to the checkpoint interval that no checkpoint is skipped.
// It is no shorter because each poll queries every guest's QEMU.
const pollInterval = 200 * time.Millisecond

// collectHostCheckpoints returns, by guest name, the checkpoints that a host's guests commit during
// the next span. The first checkpoint seen for each guest predates the call and is omitted.
func collectHostCheckpoints(ctx context.Context, h *lab.Host, span time.Duration) (map[string][]api.Checkpoint, error) {
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()
	seen := map[string][]api.Checkpoint{}
	last := map[string]uint64{}
	for began := time.Now(); time.Since(began) < span; {
		guests, err := h.API().VMs(ctx)
		if err != nil {
			return nil, err
		}
		for _, v := range guests {
			if v.Checkpoint == nil || v.Checkpoint.Sequence == last[v.Name] {
				continue
			}
			if last[v.Name] != 0 {
				seen[v.Name] = append(seen[v.Name], *v.Checkpoint)
			}
			last[v.Name] = v.Checkpoint.Sequence
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return seen, nil
}

// numGuests is the number of guests that share one pair of hosts.
const numGuests = 8

// machineCPUSeconds returns the busy time of all CPUs of this machine, including unrelated
// processes, or 0 if /proc/stat cannot be read.
func machineCPUSeconds() float64 {
	var user, nice, system, idle, wait, irq, soft, steal float64
	data, err := os.ReadFile("/proc/stat")
	if err != nil {
		return 0
	}
	if _, err := fmt.Sscanf(string(data), "cpu %f %f %f %f %f %f %f %f", &user, &nice, &system, &idle, &wait, &irq, &soft, &steal); err != nil {
		return 0
	}
	return (user + nice + system + irq + soft + steal) / 100 // USER_HZ
}

// measureMany protects several small guests at once and records their checkpoint intervals.
func (b *bench) measureMany(ctx context.Context) (err error) {
	binary, files, err := lab.BuildVmctlAndGuest(ctx, b.root, filepath.Join(b.root, "dist"))
	if err != nil {
		return err
	}
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, l.Close()) }()
	if err := l.FormCluster(ctx); err != nil {
		return err
	}
	if err := bootAll(ctx, l.A, files); err != nil {
		return err
	}
	time.Sleep(settleTime)
	from, before := time.Now(), machineCPUSeconds()
	seen, err := collectHostCheckpoints(ctx, l.A, *manyDuration)
	if err != nil {
		return err
	}
	processors := (machineCPUSeconds() - before) / time.Since(from).Seconds()
	for i := range numGuests {
		s := summarizeIntervals(seen[fmt.Sprintf("g%d", i)], from, from.Add(*manyDuration))
		s.Of, s.Guest, s.Busy, s.Processors = ofMany, fmt.Sprintf("g%d", i), *busyGuests, processors
		if err := b.record(s); err != nil {
			return err
		}
	}
	return nil
}

// bootAll boots the guests and waits until all of them are protected. It boots them sequentially
// because the machine is small.
func bootAll(ctx context.Context, h *lab.Host, files lab.GuestBootFiles) error {
	for i := range numGuests {
		create := h.CreateIdleGuest
		if *busyGuests {
			create = h.CreateBenchGuestWithoutNIC
		}
		v, err := create(ctx, fmt.Sprintf("g%d", i), files, "--protection", "resume")
		if err != nil {
			return err
		}
		if err := lab.Eventually(ctx, time.Minute, func() error { return h.CheckGuestBooted(v.UUID) }); err != nil {
			return fmt.Errorf("%s: %w", v.Name, err)
		}
	}
	return lab.Eventually(ctx, 2*time.Minute, func() error { return checkAllProtected(ctx, h) })
}

// settleTime is how long the guests run protected before the measurement starts.
const settleTime = 5 * time.Second

// checkAllProtected returns nil if every guest of a host has an in-sync replica and a ready
// standby.
func checkAllProtected(ctx context.Context, h *lab.Host) error {
	list, err := h.API().VMs(ctx)
	if err != nil {
		return err
	}
	for _, v := range list {
		if err := errors.Join(lab.ReplicaSynced(v), lab.StandbyQEMUReady(v)); err != nil {
			return fmt.Errorf("%s: %w", v.Name, err)
		}
	}
	return nil
}

// defaultIntervalSeconds is a guest's default checkpoint interval.
const defaultIntervalSeconds = 0.5

// summarizeIntervals summarizes how regularly one guest was checkpointed between from and to. A gap
// of two intervals counts as one missed checkpoint, a gap of three as two, and so on. The times
// from and to are treated as checkpoints.
func summarizeIntervals(list []api.Checkpoint, from, to time.Time) checkpointSample {
	slices.SortFunc(list, func(x, y api.Checkpoint) int { return int(int64(x.Sequence) - int64(y.Sequence)) })
	var pauses, gaps []float64
	s := checkpointSample{Taken: len(list)}
	last := from
	next := func(at time.Time) float64 {
		gap := at.Sub(last).Seconds()
		last = at
		s.Longest = max(s.Longest, gap)
		s.Missed += max(0, int(gap/defaultIntervalSeconds)-1)
		return gap
	}
	for i, c := range list {
		pauses = append(pauses, c.PauseMS)
		if gap := next(c.Time.Time); i > 0 {
			gaps = append(gaps, gap)
		}
	}
	next(to)
	s.Pause, s.Interval = medianOrZero(pauses), medianOrZero(gaps)
	return s
}
