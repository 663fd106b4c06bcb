package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

// fourGuestsPart is the value of the -only flag that selects the measurement with four guests on
// one host. The other constants describe what the fourth guest does, and are stored in
// Sample.Beside.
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
func measureNeighbours(ctx context.Context, binary string, files lab.GuestBootFiles, samplesPath string) (err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, l.Close()) }()
	if err := errors.Join(l.MountHugePageTmpfsOnNodes(4*smallRAM<<20), l.FormCluster(ctx)); err != nil {
		return err
	}
	for i, name := range names {
		kernelArgs := "guest.memory=8M guest.dirty=64K " + quietArgs
		if name == "wild" {
			kernelArgs = "guest.memory=32M guest.dirty=50M"
		}
		if _, err := lab.CreateGuestWithIP(ctx, l.A, name, addresses[i], kernelArgs, files, "--protection", "ft"); err != nil {
			return err
		}
	}
	if err := awaitProtected(ctx, l); err != nil {
		return err
	}
	for round := range *rounds {
		if err := measureNeighbourStates(ctx, l, addresses[:3], samplesPath); err != nil {
			return fmt.Errorf("round %d: %w", round, err)
		}
	}
	return nil
}

// measureFourLarge measures the latency of four idle 4 GiB guests. Each guest uses only 1.5 GiB,
// because the replicas share this machine's RAM.
func measureFourLarge(ctx context.Context, binary string, files lab.GuestBootFiles, samplesPath string) (err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, l.Close()) }()
	if err := errors.Join(l.MountHugePageTmpfsOnNodes(4*largeRAM<<20), l.FormCluster(ctx)); err != nil {
		return err
	}
	for i, name := range names {
		flags := []string{"--memory", fmt.Sprint(largeRAM, "M"), "--protection", "ft", "--force"}
		if _, err := lab.CreateGuestWithIP(ctx, l.A, name, addresses[i], "guest.memory=8M guest.idle=1400M guest.dirty=64K "+quietArgs, files, flags...); err != nil {
			return err
		}
	}
	if err := awaitProtected(ctx, l); err != nil {
		return err
	}
	for range *rounds {
		time.Sleep(2 * time.Second) // let the checkpoint intervals adapt
		if err := measureConcurrently(l, addresses, allQuiet, samplesPath); err != nil {
			return err
		}
	}
	return nil
}

// awaitProtected waits until all four guests have booted and ft protection is in effect.
func awaitProtected(ctx context.Context, l *lab.Lab) error {
	for i, name := range names {
		err := lab.Eventually(ctx, waitTimeout, func() error {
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

// measureNeighbourStates measures the guests at addresses once for each state of the fourth guest.
func measureNeighbourStates(ctx context.Context, l *lab.Lab, addresses []string, samplesPath string) error {
	for _, state := range []string{neighbourPaused, neighbourUnprotected, neighbourBusy} {
		if err := setNeighbourState(ctx, l.A, state); err != nil {
			return err
		}
		time.Sleep(2 * time.Second) // let the checkpoint intervals adapt
		if err := measureConcurrently(l, addresses, state, samplesPath); err != nil {
			return fmt.Errorf("while the fourth guest %s: %w", state, err)
		}
	}
	return nil
}

// setNeighbourState pauses or resumes the fourth guest and sets its protection to match state.
func setNeighbourState(ctx context.Context, h *lab.Host, state string) error {
	verb, level := "unpause", "ft"
	switch state {
	case neighbourPaused:
		verb = "pause"
	case neighbourUnprotected:
		level = "none"
	}
	if _, err := h.RunVmctl(ctx, "vm", "set", "wild", "--protection", level); err != nil {
		return err
	}
	if state != neighbourBusy { // the guest is already unpaused when it enters neighbourBusy
		if _, err := h.RunVmctl(ctx, "vm", verb, "wild"); err != nil {
			return err
		}
	}
	return lab.Eventually(ctx, waitTimeout, func() error {
		v, err := h.API().VM(ctx, "wild")
		if err == nil && level == "ft" && v.Protection.Now != level {
			err = errors.New("the fourth guest is not protected yet")
		}
		return err
	})
}

// measureConcurrently measures the latency of the guests at addresses in parallel and records one
// sample for each.
func measureConcurrently(l *lab.Lab, addresses []string, state, samplesPath string) error {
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
			waits, err := measureLatency(conn, from)
			answers <- answer{waits, err}
		}()
	}
	var failed error
	for range addresses {
		a := <-answers
		if failed = errors.Join(failed, a.err); a.err != nil {
			continue
		}
		s := bufferingSample{Time: time.Now(), Level: "ft", Beside: state, Median: samples.Median(a.waits), P99: samples.Quantile(a.waits, 0.99)}
		fmt.Printf("%s, the fourth %s: latency %.1f ms (p99 %.1f)\n", fourGuestsPart, state, s.Median, s.P99)
		failed = errors.Join(failed, samples.AppendToFile(samplesPath, s))
	}
	return failed
}
