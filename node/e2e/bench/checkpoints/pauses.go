package main

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os/exec"
	"strconv"
	"time"

	"vmctl/node/e2e/bench/burdened"
	"vmctl/node/e2e/bench/samples"
	"vmctl/node/e2e/lab"
)

// The guests' memory sizes in MiB, and the rates at which they dirty memory in MB/s.
var (
	memories = []int{256, 1024}
	rates    = []int{0, 2, 50}
)

// measurePauses alternately takes checkpoints and savevm snapshots of guests of each memory size at
// each dirty rate.
func (b *bench) pauses(ctx context.Context) error {
	binary, files, err := burdened.Files(ctx, b.root, b.path("guest"))
	if err != nil {
		return err
	}
	// savevm requires a qcow2 disk.
	disk := b.path("disk.qcow2")
	if err := exec.CommandContext(ctx, "qemu-img", "convert", "-f", "raw", "-O", "qcow2", files.Disk, disk).Run(); err != nil {
		return err
	}
	files.Disk = disk + ",format=qcow2"
	for _, memory := range memories {
		if err := b.pausesOf(ctx, binary, files, memory); err != nil {
			return fmt.Errorf("%d MiB: %w", memory, err)
		}
	}
	return nil
}

func (b *bench) pausesOf(ctx context.Context, binary string, files lab.GuestFiles, memory int) (err error) {
	done, err := samples.Read[Sample](b.raw)
	if err != nil {
		return err
	}
	round := len(samples.Of(done, func(s Sample) bool { return s.Of == ofSavevm && s.Memory == memory && s.Rate == rates[len(rates)-1] },
		func(s Sample) float64 { return s.Pause })) / savevms
	if round >= *rounds || time.Since(b.began) > *budget {
		return nil
	}
	g, err := burdened.Start(ctx, binary, files, "--memory", fmt.Sprintf("%dM", memory))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.Close()) }()
	for ; round < *rounds && time.Since(b.began) < *budget; round++ {
		for _, rate := range rates {
			if err := b.pausesAt(ctx, g, Sample{Memory: memory, Rate: rate}); err != nil {
				return err
			}
		}
	}
	return nil
}

// savevmsPerRound is the number of savevm snapshots taken at each rate in a round.
const savevms = 2

func (b *bench) pausesAt(ctx context.Context, g *burdened.Guest, s Sample) error {
	words := url.Values{"rate": {strconv.Itoa(s.Rate * 1e6)}, "memory": {strconv.Itoa(s.Memory << 19)}}
	if _, err := g.Do(ctx, "/dirty", words); err != nil {
		return err
	}
	if err := g.Protect(ctx, "resume"); err != nil {
		return err
	}
	taken, err := checkpoints(ctx, g, *span)
	if err != nil {
		return err
	}
	for _, c := range taken {
		s.Of, s.Pause, s.Bytes = ofOurs, c.PauseMS, c.Bytes
		if err := b.keep(s); err != nil {
			return err
		}
	}
	if err := g.Protect(ctx, "none"); err != nil {
		return err
	}
	for range savevms {
		s.Of = ofSavevm
		if s.Pause, s.Bytes, err = g.SaveVM(ctx); err != nil {
			return err
		}
		if err := b.keep(s); err != nil {
			return err
		}
	}
	fmt.Printf("%d MiB, %d MB/s: %d checkpoints, savevm %.0f ms\n", s.Memory, s.Rate, len(taken), s.Pause)
	return nil
}
