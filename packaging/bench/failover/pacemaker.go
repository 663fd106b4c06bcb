package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"vmctl/packaging/bench/caller"
	"vmctl/packaging/bench/pacemaker"
	"vmctl/packaging/lab"
)

// pacemakerCluster is a two-node Pacemaker cluster that runs the test guest.
type pacemakerCluster struct {
	pair   *pacemaker.Cluster
	prober *caller.GuestProber
	tuned  bool // the next round uses the tuned timing
}

// timings maps pacemakerCluster.tuned to the corosync timing.
var timings = map[bool]pacemaker.CorosyncTiming{false: pacemaker.DefaultTiming, true: pacemaker.TunedTiming}

func newPacemakerCluster(ctx context.Context, tree string, files lab.GuestBootFiles, tuned bool) (_ *pacemakerCluster, err error) {
	pair, err := pacemaker.StartCluster(ctx, tree, files, timings[tuned])
	if err != nil {
		return nil, err
	}
	t := &pacemakerCluster{pair: pair, tuned: tuned}
	defer func() {
		if err != nil {
			err = errors.Join(err, t.close())
		}
	}()
	if _, err := pair.WaitForGuestResponse(ctx, time.Minute); err != nil {
		return nil, fmt.Errorf("pacemaker's guest does not answer: %w: %s", err, pair.JournalTail(ctx, pair.A, 40))
	}
	if err := caller.PinARPEntry(ctx, pair.SwitchNetNamespace(), "sw0", lab.GuestAddr); err != nil {
		return nil, err
	}
	t.prober, err = caller.StartGuestProber(ctx, pair.SwitchNetNamespace(), lab.GuestAddr)
	return t, err
}

func (t *pacemakerCluster) close() error {
	if t.prober != nil {
		t.prober.Stop()
	}
	return t.pair.Close()
}

// round cuts the power of the guest's host and measures the failover. It then powers the host on
// with the other corosync timing.
func (t *pacemakerCluster) round(ctx context.Context) (s failoverSample, err error) {
	owner, other, err := t.pair.GuestOwner(ctx)
	if err != nil {
		return s, err
	}
	cut := func(ctx context.Context) error { return t.pair.PowerCut(ctx, owner) }
	seen, err := cutPower(ctx, t.pair.Lab, pacemaker.GuestUUID, t.prober, other, cut, time.Second+rand.N(2*time.Second))
	if err != nil {
		return s, fmt.Errorf("%w\n%s", err, t.pair.JournalTail(ctx, other, 60))
	}
	before, now := seen.before.Proof, seen.answer.Proof
	if now.Token == before.Token || now.Boots != before.Boots+1 || now.Broken {
		return s, fmt.Errorf("the guest did not reboot exactly once or is corrupt: before %+v, after %+v", before, now)
	}
	s = seen.sample(map[bool]string{false: pacemakerDefault, true: pacemakerTuned}[t.tuned], owner, other)
	s.Lost = float64(before.Counter) / lab.BenchmarkWorkloadRate
	fenceOps := t.pair.FenceRequests(seen.cut)
	if len(fenceOps) == 0 || fenceOps[0].Host != owner.Name || fenceOps[0].WasOn {
		return s, fmt.Errorf("host %s should have been fenced, once: %+v", owner.Name, fenceOps)
	}
	s.Fencing, s.Fenced = secondsSince(seen.cut, fenceOps[0].Asked), secondsSince(seen.cut, fenceOps[0].Answered)
	started, err := t.pair.QEMUStartTime(ctx, other)
	if err != nil {
		return s, err
	}
	s.Running = secondsSince(seen.cut, started)
	return s, t.rejoin(ctx, owner, other)
}

// rejoin switches to the other corosync timing, boots host h and waits for the cluster to settle.
func (t *pacemakerCluster) rejoin(ctx context.Context, h, other *lab.Host) error {
	t.tuned = !t.tuned
	if err := t.pair.SetCorosyncTiming(ctx, other, timings[t.tuned]); err != nil {
		return err
	}
	if err := t.pair.PowerOn(ctx, h); err != nil {
		return err
	}
	return t.pair.WaitSettled(ctx, other)
}
