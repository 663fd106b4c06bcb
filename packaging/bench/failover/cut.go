package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/packaging/bench/caller"
	"vmctl/packaging/lab"
)

// outage describes one power cut as an external client sees it.
type outage struct {
	cut       time.Time
	before    caller.ProbeReply
	answer    caller.ProbeReply  // first UDP reply after the cut
	firstHTTP time.Time          // time of the first HTTP response
	last      lab.GuestStatus    // the guest's last datagram before the cut
	runPeriod lab.GuestRunPeriod // the guest's run on the new host

	ran, waited time.Duration // vCPU run time and run-queue wait on the new host
}

// cutPower waits for delay, calls cut to power off the guest's host, and waits until the guest
// responds from the surviving host, to. It fails if the guest ran on both hosts at once or reports
// corruption.
func cutPower(ctx context.Context, l *lab.Lab, uuid string, prober *caller.GuestProber, to *lab.Host, cut func(context.Context) error, delay time.Duration) (s outage, err error) {
	recorder, err := l.StartSplitBrainDetector(ctx, uuid)
	if err != nil {
		return s, err
	}
	defer func() {
		if overlaps := recorder.Stop(); len(overlaps) > 0 {
			err = errors.Join(err, fmt.Errorf("the guest ran on two hosts at once or is corrupt: %v", overlaps))
		}
	}()
	time.Sleep(delay)
	s.before = prober.LastReply()
	s.cut = time.Now()
	if err := cut(ctx); err != nil {
		return s, err
	}
	s.last, _, _ = recorder.LastGuestStatus()
	if s.answer, err = prober.NextReply(ctx, waitTimeout); err != nil {
		return s, err
	}
	s.ran, s.waited = vcpuTimes(to.ActiveQEMUPID(ctx, uuid))
	if _, err := l.WaitForGuestResponse(ctx, waitTimeout); err != nil {
		return s, err
	}
	s.firstHTTP = time.Now()
	s.runPeriod, err = recorder.WaitForGuestRunningOn(ctx, to.Name, s.cut, waitTimeout)
	return s, err
}

// sample returns the measurements that vmctl and Pacemaker have in common.
func (s outage) sample(contestant string, from, to *lab.Host) failoverSample {
	return failoverSample{Of: contestant, Time: s.cut, From: from.Name, To: to.Name, Answer: secondsSince(s.cut, s.answer.At), HTTP: secondsSince(s.cut, s.firstHTTP),
		Record: secondsSince(s.cut, s.runPeriod.FirstSeen), Ran: seconds(s.ran), Waited: seconds(s.waited)}
}
