package held

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
)

// fourGuestsPart is the value of the -only flag that selects the measurement with four guests on
// one host. The other constants describe what the fourth guest does, and are stored in
// sample.Beside.
const (
	fourGuestsPart  = "four guests"
	neighbourPaused = "paused"
	neighbourBusy   = "dirties 50 MB/s"
	// neighbourUnprotected isolates the cost of the fourth guest's workload from that of its
	// checkpoints.
	neighbourUnprotected = "dirties 50 MB/s, unprotected"
	// allQuiet means that all four guests only serve requests. It is measured in a separate lab.
	allQuiet = "serves a client too; all have 4 GiB"
)

var names, addresses = []string{"one", "two", "three", "wild"}, []string{"10.77.0.51", "10.77.0.52", "10.77.0.53", "10.77.0.54"}

// measureNeighbours measures the latency of three guests with output buffering while a fourth guest
// is paused, and while the fourth dirties memory quickly with and without protection.
func measureNeighbours(ctx context.Context, t *testbed.Testbed, files lab.GuestBootFiles) error {
	quiet := "guest.memory=8M guest.dirty=64K " + quietArgs
	if err := bootFour(ctx, t, files, []string{quiet, quiet, quiet, "guest.memory=32M guest.dirty=50M"}, "--protection", "ft"); err != nil {
		return err
	}
	for round := range *rounds {
		for _, state := range []string{neighbourPaused, neighbourUnprotected, neighbourBusy} {
			err := setNeighbourState(ctx, t, state)
			if err == nil {
				err = measureConcurrently(ctx, t, addresses[:3], state)
			}
			if err != nil {
				return fmt.Errorf("round %d, while the fourth guest %s: %w", round, state, err)
			}
		}
	}
	return nil
}

// measureFourLarge measures the latency of four idle 4 GiB guests. Each guest uses only 1.5 GiB,
// because the replicas share this machine's RAM.
func measureFourLarge(ctx context.Context, t *testbed.Testbed, files lab.GuestBootFiles) error {
	kernelArgs := slices.Repeat([]string{"guest.memory=8M guest.idle=1400M guest.dirty=64K " + quietArgs}, len(names))
	err := bootFour(ctx, t, files, kernelArgs, "--memory", fmt.Sprint(largeRAM, "M"), "--protection", "ft", "--force")
	for round := 0; round < *rounds && err == nil; round++ {
		err = measureConcurrently(ctx, t, addresses, allQuiet)
	}
	return err
}

// bootFour creates the guests, each with its own kernel arguments, and waits until all have booted
// and their output is buffered.
func bootFour(ctx context.Context, t *testbed.Testbed, files lab.GuestBootFiles, kernelArgs []string, flags ...string) error {
	for i, name := range names {
		if _, err := lab.CreateGuestWithIP(ctx, t.Owner, name, addresses[i], kernelArgs[i], files, flags...); err != nil {
			return err
		}
	}
	for i, name := range names {
		err := lab.Eventually(ctx, testbed.Timeout, func() error {
			conn, err := dial(ctx, t, addresses[i]) // succeeds once the guest has booted
			if err != nil {
				return err
			}
			_ = conn.Close()
			v, err := t.Owner.API().VM(ctx, name)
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

// setNeighbourState pauses or resumes the fourth guest and sets its protection to match state.
func setNeighbourState(ctx context.Context, t *testbed.Testbed, state string) error {
	verb, level := "unpause", "ft"
	switch state {
	case neighbourPaused:
		verb = "pause"
	case neighbourUnprotected:
		level = "none"
	}
	err := t.Vmctl(ctx, "vm", "set", "wild", "--protection", level)
	if err == nil && state != neighbourBusy { // the guest is already unpaused when it enters neighbourBusy
		err = t.Vmctl(ctx, "vm", verb, "wild")
	}
	if err != nil {
		return err
	}
	return lab.Eventually(ctx, testbed.Timeout, func() error {
		v, err := t.Owner.API().VM(ctx, "wild")
		return cmp.Or(err, testbed.Protected(level)(v))
	})
}

// measureConcurrently lets the checkpoint intervals adapt, then measures the latency of the guests
// at addresses in parallel and records one sample for each.
func measureConcurrently(ctx context.Context, t *testbed.Testbed, addresses []string, state string) error {
	time.Sleep(2 * time.Second)
	var clients sync.WaitGroup
	waits, errs := make([][]float64, len(addresses)), make([]error, len(addresses))
	for i, address := range addresses {
		clients.Go(func() {
			c, err := dial(ctx, t, address)
			if errs[i] = err; err == nil {
				defer c.Close()
				waits[i], errs[i] = c.measureLatency()
			}
		})
	}
	clients.Wait()
	for i, list := range waits {
		if errs[i] == nil {
			s := sample{Time: time.Now(), Level: "ft", Beside: state, Median: testbed.Median(list), P99: testbed.Quantile(list, 0.99)}
			fmt.Printf("%s, the fourth %s: latency %.1f ms (p99 %.1f)\n", fourGuestsPart, state, s.Median, s.P99)
			errs[i] = samples.Record(s)
		}
	}
	return errors.Join(errs...)
}
