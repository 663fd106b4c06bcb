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
	"vmctl/node/e2e/bench/caller"
	"vmctl/node/e2e/lab"
)

// waitTimeout limits every wait for a host to boot or a guest to become protected.
const patience = 2 * time.Minute

// vmctlCluster is two vmctl nodes and a witness that run one guest with protection resume.
type ours struct {
	lab    *lab.Lab
	vm     api.VM
	caller *caller.Caller
	owner  *lab.Host
	other  *lab.Host
	quick  bool // the next round uses the short lease
}

func newOurs(ctx context.Context, binary string, files lab.GuestFiles) (_ *ours, err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return nil, err
	}
	o := &ours{lab: l, owner: l.A, other: l.B}
	defer func() {
		if err != nil {
			err = errors.Join(err, o.close())
		}
	}()
	if err := errors.Join(l.HugeRAM(4<<30), l.Form(ctx)); err != nil {
		return nil, err
	}
	if o.vm, err = l.A.CreateBenchGuest(ctx, files, "--protection", "resume", "--memory", "4G", "--append", lab.BenchLine()+" guest.idle=3400M"); err != nil {
		return nil, err
	}
	if _, err := l.WaitAnswer(ctx, patience); err != nil {
		return nil, err
	}
	if err := caller.Pin(ctx, l.SwitchNS(), "sw0", lab.GuestAddr); err != nil {
		return nil, err
	}
	if o.caller, err = caller.Start(ctx, l.SwitchNS(), lab.GuestAddr); err != nil {
		return nil, err
	}
	return o, o.synced(ctx)
}

// waitSynced waits until the replica holds a checkpoint taken after the call.
func (o *ours) synced(ctx context.Context) error {
	_, err := o.owner.WaitState(ctx, patience, lab.SyncedSince(time.Now()))
	return err
}

func (o *ours) close() error {
	if o.caller != nil {
		o.caller.Stop()
	}
	return o.lab.Close()
}

// round cuts the owner's power at a random point between two checkpoints and measures the failover.
// It then powers the host on and switches to the other lease duration.
func (o *ours) round(ctx context.Context) (s Sample, err error) {
	v, err := o.owner.Show(ctx)
	if err != nil {
		return s, err
	}
	interval := time.Duration(v.Protection.IntervalSeconds * float64(time.Second))
	seen, err := cutPower(ctx, o.lab, o.vm.UUID, o.caller, o.other, o.owner.PowerCut, time.Second+rand.N(3*interval))
	if err != nil {
		return s, err
	}
	if now := seen.answer.Proof; now.Token != seen.last.Token || now.Token != seen.before.Proof.Token || now.Broken {
		return s, fmt.Errorf("not the guest that ran before, or broken: it was %+v, is %+v", seen.last, now)
	}
	s = seen.sample(map[bool]string{false: vmctl, true: vmctlQuick}[o.quick], o.owner, o.other)
	s.Lost = float64(max(0, int64(seen.last.Counter)-int64(seen.stint.From)+1)) / lab.BenchRate
	if s.Decided, s.Running, err = resumed(ctx, o.other, seen.cut); err != nil {
		return s, err
	}
	if err := o.owner.PowerOn(ctx); err != nil {
		return s, err
	}
	o.owner, o.other = o.other, o.owner
	if err := o.synced(ctx); err != nil {
		return s, err
	}
	o.quick = !o.quick
	return s, o.setLease(ctx)
}

// setLease sets the lease duration for the next round and waits until neither host allows for a
// longer lease.
func (o *ours) setLease(ctx context.Context) error {
	length := map[bool]float64{false: 2, true: 0.5}[o.quick]
	if _, err := o.owner.API().SetLease(ctx, length); err != nil {
		return err
	}
	for _, h := range []*lab.Host{o.owner, o.other} {
		err := lab.Eventually(ctx, patience, func() error {
			cluster, err := h.API().Cluster(ctx)
			if err == nil && (cluster.LeaseSeconds != length || cluster.TakeoverSeconds > length+0.5) {
				err = fmt.Errorf("%s: a lease lasts %g s, a takeover waits %g s", h.Name, cluster.LeaseSeconds, cluster.TakeoverSeconds)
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
var loading = regexp.MustCompile(`in (\d+) ms`)

// resumeTimes returns when a host began loading the guest and when it resumed the guest, in seconds
// since the power cut.
func resumed(ctx context.Context, h *lab.Host, cut time.Time) (decided, running float64, err error) {
	err = h.API().Events(ctx, api.EventFilter{VM: lab.GuestName, Since: cut}, func(e api.Event) error {
		match := loading.FindStringSubmatch(e.Message)
		if e.Kind != "guest-resumed" || match == nil {
			return nil
		}
		ms, err := strconv.Atoi(match[1])
		at := time.Time(e.Time.Time)
		decided, running = since(cut, at.Add(-time.Duration(ms)*time.Millisecond)), since(cut, at)
		return err
	})
	if err == nil && running == 0 {
		err = fmt.Errorf("host %s has no event of the resume", h.Name)
	}
	return decided, running, err
}
