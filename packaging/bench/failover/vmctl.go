package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
	"strconv"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/bench/caller"
	"vmctl/packaging/lab"
)

// waitTimeout limits every wait for a host to boot or a guest to become protected.
const waitTimeout = 2 * time.Minute

// vmctlCluster is two vmctl nodes and a witness that run one guest with protection resume.
type vmctlCluster struct {
	lab        *lab.Lab
	vm         api.VM
	prober     *caller.GuestProber
	owner      *lab.Host
	peer       *lab.Host
	shortLease bool // the next round uses the short lease
}

func newVmctlCluster(ctx context.Context, binary string, files lab.GuestBootFiles) (_ *vmctlCluster, err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return nil, err
	}
	o := &vmctlCluster{lab: l, owner: l.A, peer: l.B}
	defer func() {
		if err != nil {
			err = errors.Join(err, o.close())
		}
	}()
	if err := errors.Join(l.MountHugePageTmpfsOnNodes(4<<30), l.FormCluster(ctx)); err != nil {
		return nil, err
	}
	if o.vm, err = l.A.CreateBenchGuest(ctx, files, "--protection", "resume", "--memory", "4G", "--append", lab.BenchKernelCmdline()+" guest.idle=3400M"); err != nil {
		return nil, err
	}
	if _, err := l.WaitForGuestResponse(ctx, waitTimeout); err != nil {
		return nil, err
	}
	if err := caller.PinARPEntry(ctx, l.SwitchNetNamespace(), "sw0", lab.GuestAddr); err != nil {
		return nil, err
	}
	if o.prober, err = caller.StartGuestProber(ctx, l.SwitchNetNamespace(), lab.GuestAddr); err != nil {
		return nil, err
	}
	return o, o.waitSynced(ctx)
}

// waitSynced waits until the replica holds a checkpoint taken after the call.
func (o *vmctlCluster) waitSynced(ctx context.Context) error {
	_, err := o.owner.WaitForGuestState(ctx, waitTimeout, lab.ReplicaSyncedSince(time.Now()))
	return err
}

func (o *vmctlCluster) close() error {
	if o.prober != nil {
		o.prober.Stop()
	}
	return o.lab.Close()
}

// round cuts the owner's power at a random point between two checkpoints and measures the failover.
// It then powers the host on and switches to the other lease duration.
func (o *vmctlCluster) round(ctx context.Context) (s failoverSample, err error) {
	v, err := o.owner.GetTestGuest(ctx)
	if err != nil {
		return s, err
	}
	interval := time.Duration(v.Protection.IntervalSeconds * float64(time.Second))
	seen, err := cutPower(ctx, o.lab, o.vm.UUID, o.prober, o.peer, o.owner.PowerCut, time.Second+rand.N(3*interval))
	if err != nil {
		return s, err
	}
	if now := seen.answer.Proof; now.Token != seen.last.Token || now.Token != seen.before.Proof.Token || now.Broken {
		return s, fmt.Errorf("the guest rebooted or is corrupt: before %+v, after %+v", seen.last, now)
	}
	s = seen.sample(map[bool]string{false: vmctl, true: vmctlShortLease}[o.shortLease], o.owner, o.peer)
	s.Lost = float64(max(0, int64(seen.last.Counter)-int64(seen.runPeriod.FirstStep)+1)) / lab.BenchmarkWorkloadRate
	if s.Decided, s.Running, err = resumeTimes(ctx, o.peer, seen.cut); err != nil {
		return s, err
	}
	if err := o.owner.PowerOn(ctx); err != nil {
		return s, err
	}
	o.owner, o.peer = o.peer, o.owner
	if err := o.waitSynced(ctx); err != nil {
		return s, err
	}
	o.shortLease = !o.shortLease
	return s, o.setLease(ctx)
}

// setLease sets the lease duration for the next round, and waits until both hosts report that
// duration and a failover delay that matches it.
func (o *vmctlCluster) setLease(ctx context.Context) error {
	length := map[bool]float64{false: 2, true: 0.5}[o.shortLease]
	if _, err := o.owner.API().SetLease(ctx, length); err != nil {
		return err
	}
	for _, h := range []*lab.Host{o.owner, o.peer} {
		err := lab.Eventually(ctx, waitTimeout, func() error {
			cluster, err := h.API().Cluster(ctx)
			if err == nil && (cluster.LeaseSeconds != length || cluster.TakeoverSeconds > length+0.5) {
				err = fmt.Errorf("%s: the lease lasts %g s and failover waits %g s", h.Name, cluster.LeaseSeconds, cluster.TakeoverSeconds)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// loadTimePattern extracts the state load time from a guest-resumed event's message.
var loadTimePattern = regexp.MustCompile(`in (\d+) ms`)

// resumeTimes returns when a host began loading the guest and when it resumed the guest, in seconds
// since the power cut.
func resumeTimes(ctx context.Context, h *lab.Host, cut time.Time) (decided, running float64, err error) {
	err = h.API().Events(ctx, api.EventFilter{VM: lab.GuestName, Since: cut}, func(e api.Event) error {
		match := loadTimePattern.FindStringSubmatch(e.Message)
		if e.Kind != "guest-resumed" || match == nil {
			return nil
		}
		ms, err := strconv.Atoi(match[1])
		at := time.Time(e.Time.Time)
		decided, running = secondsSince(cut, at.Add(-time.Duration(ms)*time.Millisecond)), secondsSince(cut, at)
		return err
	})
	if err == nil && running == 0 {
		err = fmt.Errorf("host %s logged no guest-resumed event", h.Name)
	}
	return decided, running, err
}
