package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"time"

	"vmctl/node/api"
	"vmctl/node/e2e/bench/burdened"
	"vmctl/node/e2e/bench/samples"
	"vmctl/node/e2e/lab"
)

var (
	rounds = flag.Int("rounds", 5, "make so many rounds with each size of memory")
	budget = flag.Duration("for", time.Hour, "begin no round after so long; -append goes on later")
	more   = flag.Bool("append", false, "keep the samples that are there")
	only   = flag.Int("only", 0, "measure only the guest with so many MiB")
	alone  = flag.Bool("alone", false, "leave libvirt out")
	out    = flag.String("out", "bench/snapshots", "the page's file, without .md")
)

// memorySizes lists the guests' RAM sizes in MiB. Each guest fills half of its RAM with data.
var memories = []int{256, 1024}

const patience = 2 * time.Minute

func main() {
	flag.Parse()
	samples.Main("bench-snapshots", run)
}

func run(ctx context.Context) (err error) {
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	work, err := os.MkdirTemp("", "bench-snapshots-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(work)) }()
	binary, files, err := burdened.Files(ctx, root, filepath.Join(work, "guest"))
	if err != nil {
		return err
	}
	disk := filepath.Join(work, "disk.qcow2") // savevm requires qcow2
	if err := exec.CommandContext(ctx, "qemu-img", "convert", "-f", "raw", "-O", "qcow2", files.Disk, disk).Run(); err != nil {
		return err
	}
	files.Disk = disk
	tree, err := libvirtTree(ctx, filepath.Join(root, ".cache", "systemd"))
	if err != nil {
		return err
	}
	return samples.Measure(*out, *more, func(raw string) error {
		began := time.Now()
		for round := 0; round < *rounds && time.Since(began) < *budget; round++ {
			for _, memory := range memories { // boot a new guest each time: a restore leaves raw disks, which savevm rejects
				if *only != 0 && memory != *only {
					continue
				}
				keep := func(s Sample) error {
					s.Memory = memory
					fmt.Printf("%d MiB, %s: %.0f ms, stood still for %.0f ms, %.1f MB; first word after %.0f ms, answer after %.0f\n", memory, s.Way, s.Total, s.Pause, float64(s.Bytes)/1e6, s.Word, s.Restore)
					return samples.Append(raw, s)
				}
				err := with(ctx, binary, files, memory, func(g *burdened.Guest) error { return turn(ctx, g, memory, keep) })
				if err == nil && !*alone {
					err = libvirtsTurn(ctx, tree, files, memory, keep)
				}
				if err != nil {
					return fmt.Errorf("round %d, %d MiB: %w", round, memory, err)
				}
			}
		}
		return nil
	}, report)
}

func with(ctx context.Context, binary string, files lab.GuestFiles, memory int, f func(*burdened.Guest) error) (err error) {
	files.Disk += ",format=qcow2"
	g, err := burdened.Start(ctx, binary, files, "--memory", fmt.Sprintf("%dM", memory), "--protection", "none")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.Close()) }()
	return f(g)
}

// pagesPerRun is the number of contiguous pages that the guest writes at a time. Runs of 256 KiB
// resemble how programs fill buffers and how a kernel fills its page cache.
const together = 64

// prepareGuest makes the guest fill half of its memory and start sending datagrams.
func ready(ctx context.Context, g *burdened.Guest, memory int) error {
	if err := write(ctx, g, memory/2); err != nil {
		return err
	}
	_, err := g.Do(ctx, "/talk", url.Values{"to": {lab.RecordAddr()}, "rate": {"100"}})
	return err
}

// dirtyMemory makes the guest write size MiB of memory.
func write(ctx context.Context, g *burdened.Guest, size int) error {
	words := url.Values{"rate": {strconv.Itoa(size << 20)}, "memory": {strconv.Itoa(size << 20)}, "together": {strconv.Itoa(together)}}
	if _, err := g.Do(ctx, "/dirty", words); err != nil {
		return err
	}
	time.Sleep(time.Second)
	words.Set("rate", "0")
	_, err := g.Do(ctx, "/dirty", words)
	return err
}

// measureVmctlAndQEMU measures snapshot and restore, first with savevm and loadvm and then with
// vmctl.
func turn(ctx context.Context, g *burdened.Guest, memory int, keep func(Sample) error) error {
	if err := ready(ctx, g, memory); err != nil {
		return err
	}
	theirs := Sample{Way: bySavevm, Time: time.Now()}
	var err error
	if theirs.Pause, theirs.Bytes, err = g.Save(ctx); err != nil {
		return err
	}
	theirs.Total = milliseconds(theirs.Time)
	if err := goBack(ctx, g, &theirs, func() error { return g.Human(ctx, "loadvm bench") }); err != nil {
		return err
	}
	if err := g.Human(ctx, "delvm bench"); err != nil {
		return err
	}
	first, err := ours(ctx, g, "first")
	if err != nil {
		return err
	}
	if err := write(ctx, g, memory/20); err != nil {
		return err
	}
	second, err := ours(ctx, g, "second")
	if err != nil {
		return err
	}
	err = goBack(ctx, g, &first, func() error {
		_, err := g.A.CLI(ctx, "snapshot", "restore", lab.GuestName, "first", "--discard-current")
		return err
	})
	if err != nil {
		return err
	}
	for _, name := range []string{"first", "second"} {
		if _, err := g.A.CLI(ctx, "snapshot", "rm", lab.GuestName, name); err != nil {
			return err
		}
	}
	second.Way = again
	return errors.Join(keep(first), keep(second), keep(theirs))
}

// measureRestore runs command and records in s the time until the guest's first datagram, and until
// its response to an HTTP request sent after that datagram.
func goBack(ctx context.Context, g *burdened.Guest, s *Sample, command func() error) error {
	began := time.Now()
	word, err := g.FirstWord(ctx, g.A, patience, command)
	if err == nil {
		_, err = g.WaitAnswer(ctx, patience)
	}
	s.Word, s.Restore = float64(word.Sub(began).Microseconds())/1000, milliseconds(began)
	return err
}

func ours(ctx context.Context, g *burdened.Guest, name string) (Sample, error) {
	s := Sample{Way: byUs, Time: time.Now()}
	text, err := g.A.CLI(ctx, "--output", "json", "snapshot", "create", lab.GuestName, name)
	if err != nil {
		return s, err
	}
	s.Total = milliseconds(s.Time)
	var made api.Snapshot
	if err := json.Unmarshal([]byte(text), &made); err != nil {
		return s, err
	}
	s.Pause, s.Bytes = made.PauseMS, made.StoredBytes
	return s, nil
}

func milliseconds(since time.Time) float64 { return float64(time.Since(since).Microseconds()) / 1000 }
