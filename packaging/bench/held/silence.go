package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

// The values of bufferingSample.Cut.
const cutOwner, cutStandby = "owner", "standby"

// measureSilences cuts the power of the owner and of the standby in turn, while a client sends requests.
func measureSilences(ctx context.Context, binary, version string, files lab.GuestBootFiles, samplesPath string) (err error) {
	k := guestConfig{version, 1, 0, largeRAM}
	p, err := newPair(ctx, binary, files, k, false)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.lab.Close()) }()
	n, flags := *cuts, []string{"--fast-failover"}
	if version == release {
		n, flags = (n+9)/10, nil
	}
	owner, standby := p.lab.A, p.lab.B
	if err := protect(ctx, owner, "ft", flags...); err != nil {
		return err
	}
	for round := range 2 * n {
		since := time.Now()
		if _, err := owner.WaitForGuestState(ctx, waitTimeout, func(v api.VM) error {
			return errors.Join(lab.ReplicaSyncedSince(since)(v), lab.StandbyQEMUReady(v))
		}); err != nil {
			return err
		}
		s := bufferingSample{guestConfig: k, Time: time.Now(), Level: "ft", Cut: cutStandby}
		if round%2 == 0 {
			s.Cut, owner, standby = cutOwner, standby, owner
		}
		if s.Silence, err = measureSilence(ctx, p.lab, standby); err != nil {
			return fmt.Errorf("cut %d, of the %s: %w", round, s.Cut, err)
		}
		fmt.Printf("%s, power cut of the %s: silent for %.0f ms\n", version, s.Cut, s.Silence)
		if err := errors.Join(samples.AppendToFile(samplesPath, s), standby.PowerOn(ctx)); err != nil {
			return err
		}
	}
	return nil
}

// measureSilence returns the longest wait for a reply on one connection around a power cut, in milliseconds.
func measureSilence(ctx context.Context, l *lab.Lab, victim *lab.Host) (longest float64, err error) {
	conn, reader, err := dial(l, lab.GuestAddr)
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		return 0, err
	}
	cut := make(chan error, 1)
	go func() {
		time.Sleep(time.Second + rand.N(time.Second))
		err := errors.Join(victim.UnplugNetwork(ctx), victim.PowerCut(ctx)) // its kernel falls silent with its processes
		time.Sleep(time.Second)
		cut <- err
	}()
	for {
		asked := time.Now()
		if _, err := fetch(conn, reader, smallRequest, nil); err != nil {
			return 0, errors.Join(err, <-cut)
		}
		longest = max(longest, float64(time.Since(asked).Microseconds())/1000)
		select {
		case err := <-cut:
			return longest, err
		default:
		}
	}
}
