package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/e2e/bench/caller"
	"vmctl/node/e2e/lab"
)

// outage describes one power cut as an external client sees it.
type silence struct {
	cut    time.Time
	before caller.Answer
	answer caller.Answer // first UDP reply after the cut
	web    time.Time     // time of the first HTTP response
	last   lab.Proof     // the guest's last datagram before the cut
	stint  lab.Stint     // the guest's run on the new host

	ran, waited time.Duration // vCPU run time and run-queue wait on the new host
}

// cutPower waits for delay, calls cut to power off the guest's host, and waits until the guest
// responds from host to. It fails if the guest ran on both hosts at once or reports corruption.
func cutPower(ctx context.Context, l *lab.Lab, uuid string, calls *caller.Caller, to *lab.Host, cut func(context.Context) error, moment time.Duration) (s silence, err error) {
	recorder, err := l.Record(ctx, uuid)
	if err != nil {
		return s, err
	}
	defer func() {
		if overlaps := recorder.Stop(); len(overlaps) > 0 {
			err = errors.Join(err, fmt.Errorf("two hosts executed the guest, or it is broken: %v", overlaps))
		}
	}()
	time.Sleep(moment)
	s.before = calls.Last()
	s.cut = time.Now()
	if err := cut(ctx); err != nil {
		return s, err
	}
	s.last, _, _ = recorder.Last()
	if s.answer, err = calls.After(ctx, patience); err != nil {
		return s, err
	}
	s.ran, s.waited = vcpu(to.QEMU(ctx, uuid))
	if _, err := l.WaitAnswer(ctx, patience); err != nil {
		return s, err
	}
	s.web = time.Now()
	s.stint, err = recorder.WaitOn(ctx, to.Name, s.cut, patience)
	return s, err
}

// sample returns the measurements that vmctl and Pacemaker have in common.
func (s silence) sample(who string, from, to *lab.Host) Sample {
	return Sample{Of: who, Time: s.cut, From: from.Name, To: to.Name, Answer: since(s.cut, s.answer.At), HTTP: since(s.cut, s.web),
		Record: since(s.cut, s.stint.First), Ran: seconds(s.ran), Waited: seconds(s.waited)}
}
