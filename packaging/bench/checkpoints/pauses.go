package main

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os/exec"
	"strconv"
	"time"

	"vmctl/packaging/bench/burdened"
	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

// The guests' memory sizes in MiB, and the rates at which they dirty memory in MB/s.
var (
	memorySizes = []int{256, 1024}
	dirtyRates  = []int{0, 2, 50}
)

// measurePauses alternately takes checkpoints and savevm snapshots of guests of each memory size at
// each dirty rate.
func (b *bench) measurePauses(ctx context.Context) error {
	binary, files, err := burdened.BuildVmctlAndGuest(ctx, b.root, b.path("guest"))
	if err != nil {
		return err
	}
	// savevm requires a qcow2 disk.
	disk := b.path("disk.qcow2")
	if err := exec.CommandContext(ctx, "qemu-img", "convert", "-f", "raw", "-O", "qcow2", files.Disk, disk).Run(); err != nil {
		return err
	}
	files.Disk = disk + ",format=qcow2"
	for _, memory := range memorySizes {
		if err := b.measurePausesForSize(ctx, binary, files, memory); err != nil {
			return fmt.Errorf("%d MiB: %w", memory, err)
		}
	}
	return nil
}

func (b *bench) measurePausesForSize(ctx context.Context, binary string, files lab.GuestBootFiles, memory int) (err error) {
	done, err := samples.ReadFile[checkpointSample](b.samplesPath)
	if err != nil {
		return err
	}
	round := len(samples.SelectValues(done, func(s checkpointSample) bool {
		return s.Of == ofSavevm && s.Memory == memory && s.Rate == dirtyRates[len(dirtyRates)-1]
	},
		func(s checkpointSample) float64 { return s.Pause })) / savevmsPerRound
	if round >= *rounds || time.Since(b.began) > *timeBudget {
		return nil
	}
	g, err := burdened.StartGuest(ctx, binary, files, "--memory", fmt.Sprintf("%dM", memory))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.Close()) }()
	for ; round < *rounds && time.Since(b.began) < *timeBudget; round++ {
		for _, rate := range dirtyRates {
			if err := b.measurePausesAtRate(ctx, g, checkpointSample{Memory: memory, Rate: rate}); err != nil {
				return err
			}
		}
	}
	return nil
}

// savevmsPerRound is the number of savevm snapshots taken at each rate in a round.
const savevmsPerRound = 2

func (b *bench) measurePausesAtRate(ctx context.Context, g *burdened.BenchmarkGuest, s checkpointSample) error {
	query := url.Values{"rate": {strconv.Itoa(s.Rate * 1e6)}, "memory": {strconv.Itoa(s.Memory << 19)}}
	if _, err := g.RunLoad(ctx, "/dirty", query); err != nil {
		return err
	}
	if err := g.SetProtection(ctx, "resume"); err != nil {
		return err
	}
	taken, err := collectCheckpoints(ctx, g, *roundDuration)
	if err != nil {
		return err
	}
	for _, c := range taken {
		s.Of, s.Pause, s.Bytes = ofOurs, c.PauseMS, c.Bytes
		if err := b.record(s); err != nil {
			return err
		}
	}
	if err := g.SetProtection(ctx, "none"); err != nil {
		return err
	}
	for range savevmsPerRound {
		s.Of = ofSavevm
		if s.Pause, s.Bytes, err = g.MeasureSaveVM(ctx); err != nil {
			return err
		}
		if err := b.record(s); err != nil {
			return err
		}
	}
	fmt.Printf("%d MiB, %d MB/s: %d checkpoints, savevm %.0f ms\n", s.Memory, s.Rate, len(taken), s.Pause)
	return nil
}
