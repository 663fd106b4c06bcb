package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
	"strconv"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// waitTimeout limits every wait for a host to boot or a guest to become protected.
const waitTimeout = 2 * time.Minute

// datagramRate is the number of datagrams that the guest sends per second. The first datagram after
// a resume is up to one period late, and half a period on average.
const datagramRate = 200

// pair is a two-host lab that runs one guest with protection resume.
type pair struct {
	lab         *lab.Lab
	vm          api.VM
	owner, peer *lab.Host
}

func newPair(ctx context.Context, binary string, files lab.GuestBootFiles) (_ *pair, err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return nil, err
	}
	p := &pair{lab: l, owner: l.A, peer: l.B}
	defer func() {
		if err != nil {
			err = errors.Join(err, l.Close())
		}
	}()
	if err := l.FormCluster(ctx); err != nil {
		return nil, err
	}
	line := strings.Replace(lab.BenchKernelCmdline(), fmt.Sprintf("guest.rate=%d", lab.BenchmarkWorkloadRate), fmt.Sprintf("guest.rate=%d guest.every=%d", datagramRate, datagramRate/lab.BenchmarkWorkloadRate), 1)
	if p.vm, err = l.A.CreateBenchGuest(ctx, files, "--protection", "resume", "--append", line); err != nil {
		return nil, err
	}
	_, err = l.WaitForGuestResponse(ctx, waitTimeout)
	return p, err
}

// measurePowerCut cuts the owner's power with or without a standby on the peer, measures the
// failover, and powers the host on again.
func (p *pair) measurePowerCut(ctx context.Context, standby bool) (s takeoverSample, err error) {
	if err := p.prepare(ctx, standby); err != nil {
		return s, err
	}
	recorder, err := p.lab.StartSplitBrainDetector(ctx, p.vm.UUID)
	if err != nil {
		return s, err
	}
	defer func() {
		if overlaps := recorder.Stop(); len(overlaps) > 0 {
			err = errors.Join(err, fmt.Errorf("the guest ran on two hosts at once or is corrupt: %v", overlaps))
		}
	}()
	time.Sleep(time.Second + rand.N(500*time.Millisecond))
	s.Standby, s.Time = standby, time.Now()
	if err := p.owner.PowerCut(ctx); err != nil {
		return s, err
	}
	last, _, _ := recorder.LastGuestStatus()
	runPeriod, err := recorder.WaitForGuestRunningOn(ctx, p.peer.Name, s.Time, waitTimeout)
	if err != nil {
		return s, err
	}
	if runPeriod.BootID != last.Token {
		return s, errors.New("the guest rebooted instead of resuming")
	}
	decided, running, err := p.resumeTimes(ctx, s.Time, standby)
	if err != nil {
		return s, err
	}
	s.Lease = milliseconds(decided.Sub(s.Time))
	s.Running, s.Output = milliseconds(running.Sub(decided)), milliseconds(runPeriod.FirstSeen.Sub(decided))
	if err := p.owner.PowerOn(ctx); err != nil {
		return s, err
	}
	p.owner, p.peer = p.peer, p.owner
	return s, nil
}

func milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// prepare enables or disables the standby and waits until the replica is in sync and the setting is
// in effect. Nothing else differs between the two cases.
func (p *pair) prepare(ctx context.Context, standby bool) error {
	wanted := map[bool]string{false: "off", true: "ready"}[standby]
	if _, err := p.owner.RunVmctl(ctx, "vm", "set", lab.GuestName, fmt.Sprintf("--standby=%t", standby)); err != nil {
		return err
	}
	if _, err := p.owner.WaitForGuestState(ctx, waitTimeout, lab.ReplicaSyncedSince(time.Now())); err != nil {
		return err
	}
	return lab.Eventually(ctx, waitTimeout, func() error {
		out, err := p.owner.RunVmctl(ctx, "--output", "json", "vm", "show", lab.GuestName)
		if err != nil {
			return err
		}
		var shown struct {
			Replica struct{ Standby string }
		}
		if err := json.Unmarshal([]byte(out), &shown); err != nil {
			return err
		}
		if shown.Replica.Standby != wanted {
			return fmt.Errorf("the guest's standby is %q, not %q", shown.Replica.Standby, wanted)
		}
		return nil
	})
}

// loadTimePattern extracts the state load time from a guest-resumed event's message.
var loadTimePattern = regexp.MustCompile(`in (\d+) ms`)

// resumeTimes returns when the peer became the owner after lease expiry, and when it resumed the
// guest. It fails if the peer's use of a standby does not match standby.
func (p *pair) resumeTimes(ctx context.Context, cut time.Time, standby bool) (decided, running time.Time, err error) {
	err = p.peer.API().Events(ctx, api.EventFilter{VM: lab.GuestName, Since: cut}, func(e api.Event) error {
		match := loadTimePattern.FindStringSubmatch(e.Message)
		if e.Kind != "guest-resumed" || match == nil {
			return nil
		}
		if strings.Contains(e.Message, "by its standby") != standby {
			return errors.New(e.Message)
		}
		ms, err := strconv.Atoi(match[1])
		running = e.Time.Time
		decided = running.Add(-time.Duration(ms) * time.Millisecond)
		return err
	})
	if err == nil && running.IsZero() {
		err = fmt.Errorf("host %s logged no guest-resumed event", p.peer.Name)
	}
	return decided, running, err
}
