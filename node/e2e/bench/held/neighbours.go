package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/e2e/bench/samples"
	"vmctl/node/e2e/lab"
)

// fourGuestsPart names this part of the benchmark for -only. The other constants describe what the
// fourth guest does, and are stored in Sample.Beside.
const (
	besides = "four guests"
	rests   = "stands still"
	wild    = "changes 50 MB of memory a second"
	// neighbourUnprotected isolates the cost of the fourth guest's workload from that of its
	// checkpoints.
	bare = "does the same without protection"
	// allQuiet is measured in a separate lab.
	allQuiet = "is quiet too, and all have 4 GiB"
)

var names, addresses = []string{"one", "two", "three", "wild"}, []string{"10.77.0.51", "10.77.0.52", "10.77.0.53", "10.77.0.54"}

// measureNeighbours measures the latency of three guests with output buffering while a fourth guest
// is paused, and while the fourth dirties memory quickly with and without protection.
func neighbours(ctx context.Context, binary string, files lab.GuestFiles, raw string) (err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, l.Close()) }()
	if err := errors.Join(l.HugeRAM(4*small<<20), l.Form(ctx)); err != nil {
		return err
	}
	for i, name := range names {
		words := "guest.memory=8M guest.dirty=64K " + quiet
		if name == "wild" {
			words = "guest.memory=32M guest.dirty=50M"
		}
		if _, err := lab.CreateAt(ctx, l.A, name, addresses[i], words, files, "--protection", "ft", "--latency", "25ms"); err != nil {
			return err
		}
	}
	if err := awaitProtected(ctx, l); err != nil {
		return err
	}
	for round := range *rounds {
		for _, latency := range latencies {
			if err := takeTurns(ctx, l, names, addresses[:3], latency, raw); err != nil {
				return fmt.Errorf("round %d, %s: %w", round, latency, err)
			}
		}
	}
	return nil
}

// measureFourLarge measures the latency of four idle 4 GiB guests. Each guest uses only 1.5 GiB,
// because the replicas share this machine's RAM.
func fourLarge(ctx context.Context, binary string, files lab.GuestFiles, raw string) (err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, l.Close()) }()
	if err := errors.Join(l.HugeRAM(4*large<<20), l.Form(ctx)); err != nil {
		return err
	}
	for i, name := range names {
		flags := []string{"--memory", fmt.Sprint(large, "M"), "--protection", "ft", "--latency", latencies[0], "--force"}
		if _, err := lab.CreateAt(ctx, l.A, name, addresses[i], "guest.memory=8M guest.idle=1400M guest.dirty=64K "+quiet, files, flags...); err != nil {
			return err
		}
	}
	if err := awaitProtected(ctx, l); err != nil {
		return err
	}
	for range *rounds {
		time.Sleep(2 * time.Second) // let the checkpoint intervals adapt
		if err := askAll(l, addresses, latencies[0], allQuiet, raw); err != nil {
			return err
		}
	}
	return nil
}

// awaitProtected waits until all four guests have booted and ft protection is in effect.
func awaitProtected(ctx context.Context, l *lab.Lab) error {
	for i, name := range names {
		err := lab.Eventually(ctx, patience, func() error {
			conn, _, err := dial(l, addresses[i]) // succeeds once the guest has booted
			if err != nil {
				return err
			}
			_ = conn.Close()
			v, err := l.A.API().VM(ctx, name)
			if err == nil && (v.Protection.Now != "ft" || v.Protection.Output == nil) {
				err = fmt.Errorf("%s is not protected yet", name)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// latencies are the --latency settings to measure. With four guests, two host CPUs cannot achieve
// the first one.
var latencies = []string{"25ms", "100ms"}

// measureNeighbourStates sets the latency of all guests and measures the guests at addresses once
// for each state of the fourth guest.
func takeTurns(ctx context.Context, l *lab.Lab, names, addresses []string, latency, raw string) error {
	for _, name := range names {
		if _, err := l.A.CLI(ctx, "vm", "set", name, "--latency", latency); err != nil {
			return err
		}
	}
	for _, beside := range []string{rests, bare, wild} {
		if err := become(ctx, l.A, beside); err != nil {
			return err
		}
		time.Sleep(2 * time.Second) // let the checkpoint intervals adapt
		if err := askAll(l, addresses, latency, beside, raw); err != nil {
			return fmt.Errorf("the fourth %s: %w", beside, err)
		}
	}
	return nil
}

// setNeighbourState pauses or resumes the fourth guest and sets its protection to match state.
func become(ctx context.Context, h *lab.Host, beside string) error {
	verb, level := "unpause", "ft"
	switch beside {
	case rests:
		verb = "pause"
	case bare:
		level = "none"
	}
	if _, err := h.CLI(ctx, "vm", "set", "wild", "--protection", level); err != nil {
		return err
	}
	if beside != wild { // in that state the guest is already running
		if _, err := h.CLI(ctx, "vm", verb, "wild"); err != nil {
			return err
		}
	}
	return lab.Eventually(ctx, patience, func() error {
		v, err := h.API().VM(ctx, "wild")
		if err == nil && level == "ft" && v.Protection.Now != level {
			err = errors.New("the fourth is not protected yet")
		}
		return err
	})
}

// measureConcurrently measures the latency of the guests at addresses in parallel and records one
// sample for each.
func askAll(l *lab.Lab, addresses []string, latency, beside, raw string) error {
	type answer struct {
		waits []float64
		err   error
	}
	answers := make(chan answer, len(addresses))
	for _, address := range addresses {
		go func() {
			conn, from, err := dial(l, address)
			if err != nil {
				answers <- answer{err: err}
				return
			}
			defer conn.Close()
			waits, err := ask(conn, from)
			answers <- answer{waits, err}
		}()
	}
	var failed error
	for range addresses {
		a := <-answers
		if failed = errors.Join(failed, a.err); a.err != nil {
			continue
		}
		s := Sample{Time: time.Now(), Level: "ft", Latency: latency, Beside: beside, Median: samples.Median(a.waits), P99: samples.Quantile(a.waits, 0.99)}
		fmt.Printf("%s, the fourth %s: answers in %.1f ms (p99 %.1f)\n", besides, beside, s.Median, s.P99)
		failed = errors.Join(failed, samples.Append(raw, s))
	}
	return failed
}
