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
	"vmctl/packaging/bench/burdened"
	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

var (
	rounds        = flag.Int("rounds", 5, "number of rounds for each memory size")
	timeBudget    = flag.Duration("for", time.Hour, "start no new round after this time; continue later with -append")
	appendSamples = flag.Bool("append", false, "keep the existing samples")
	onlySize      = flag.Int("only", 0, "measure only the guest with this much RAM in MiB")
	skipLibvirt   = flag.Bool("alone", false, "do not measure libvirt")
	out           = flag.String("out", "docs/benchmarks/snapshots", "path of the report, without .md")
)

// memorySizes lists the guests' RAM sizes in MiB. Each guest fills half of its RAM with data.
var memorySizes = []int{256, 1024}

const waitTimeout = 2 * time.Minute

func main() {
	flag.Parse()
	samples.RunMain("bench-snapshots", run)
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
	binary, files, err := burdened.BuildVmctlAndGuest(ctx, root, filepath.Join(work, "guest"))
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
	return samples.MeasureAndReport(*out, *appendSamples, func(samplesPath string) error {
		began := time.Now()
		for round := 0; round < *rounds && time.Since(began) < *timeBudget; round++ {
			for _, memory := range memorySizes { // boot a new guest each time: a restore leaves raw disks, which savevm rejects
				if *onlySize != 0 && memory != *onlySize {
					continue
				}
				record := func(s snapshotSample) error {
					s.Memory = memory
					fmt.Printf("%d MiB, %s: %.0f ms, paused for %.0f ms, %.1f MB; first datagram after %.0f ms, HTTP response after %.0f\n", memory, s.Way, s.Total, s.Pause, float64(s.Bytes)/1e6, s.Word, s.Restore)
					return samples.AppendToFile(samplesPath, s)
				}
				err := withGuest(ctx, binary, files, memory, func(g *burdened.BenchmarkGuest) error { return measureVmctlAndQEMU(ctx, g, memory, record) })
				if err == nil && !*skipLibvirt {
					err = measureLibvirt(ctx, tree, files, memory, record)
				}
				if err != nil {
					return fmt.Errorf("round %d, %d MiB: %w", round, memory, err)
				}
			}
		}
		return nil
	}, report)
}

func withGuest(ctx context.Context, binary string, files lab.GuestBootFiles, memory int, f func(*burdened.BenchmarkGuest) error) (err error) {
	files.Disk += ",format=qcow2"
	g, err := burdened.StartGuest(ctx, binary, files, "--memory", fmt.Sprintf("%dM", memory), "--protection", "none")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.Close()) }()
	return f(g)
}

// pagesPerRun is the number of contiguous pages that the guest writes at a time. Runs of 256 KiB
// resemble how programs fill buffers and how a kernel fills its page cache.
const pagesPerRun = 64

// prepareGuest makes the guest fill half of its memory and start sending datagrams.
func prepareGuest(ctx context.Context, g *burdened.BenchmarkGuest, memory int) error {
	if err := dirtyMemory(ctx, g, memory/2); err != nil {
		return err
	}
	_, err := g.RunLoad(ctx, "/talk", url.Values{"to": {lab.GuestStatusUDPAddr()}, "rate": {"100"}})
	return err
}

// dirtyMemory makes the guest write size MiB of memory.
func dirtyMemory(ctx context.Context, g *burdened.BenchmarkGuest, size int) error {
	query := url.Values{"rate": {strconv.Itoa(size << 20)}, "memory": {strconv.Itoa(size << 20)}, "together": {strconv.Itoa(pagesPerRun)}}
	if _, err := g.RunLoad(ctx, "/dirty", query); err != nil {
		return err
	}
	time.Sleep(time.Second)
	query.Set("rate", "0")
	_, err := g.RunLoad(ctx, "/dirty", query)
	return err
}

// measureVmctlAndQEMU measures snapshot and restore, first with savevm and loadvm and then with
// vmctl.
func measureVmctlAndQEMU(ctx context.Context, g *burdened.BenchmarkGuest, memory int, record func(snapshotSample) error) error {
	if err := prepareGuest(ctx, g, memory); err != nil {
		return err
	}
	savevm := snapshotSample{Way: bySavevm, Time: time.Now()}
	var err error
	if savevm.Pause, savevm.Bytes, err = g.MeasureSaveVMKeepingSnapshot(ctx); err != nil {
		return err
	}
	savevm.Total = millisecondsSince(savevm.Time)
	if err := measureRestore(ctx, g, &savevm, func() error { return g.RunHMP(ctx, "loadvm bench") }); err != nil {
		return err
	}
	if err := g.RunHMP(ctx, "delvm bench"); err != nil {
		return err
	}
	first, err := takeVmctlSnapshot(ctx, g, "first")
	if err != nil {
		return err
	}
	if err := dirtyMemory(ctx, g, memory/20); err != nil {
		return err
	}
	second, err := takeVmctlSnapshot(ctx, g, "second")
	if err != nil {
		return err
	}
	err = measureRestore(ctx, g, &first, func() error {
		_, err := g.A.RunVmctl(ctx, "snapshot", "restore", lab.GuestName, "first", "--discard-current")
		return err
	})
	if err != nil {
		return err
	}
	for _, name := range []string{"first", "second"} {
		if _, err := g.A.RunVmctl(ctx, "snapshot", "rm", lab.GuestName, name); err != nil {
			return err
		}
	}
	second.Way = byVmctlIncremental
	return errors.Join(record(first), record(second), record(savevm))
}

// measureRestore runs command and records two times in s: until the guest's first datagram, and
// until the guest responds to an HTTP request sent after that datagram.
func measureRestore(ctx context.Context, g *burdened.BenchmarkGuest, s *snapshotSample, command func() error) error {
	began := time.Now()
	firstDatagram, err := g.MeasureGuestResumeTime(ctx, g.A, waitTimeout, command)
	if err == nil {
		_, err = g.WaitForGuestResponse(ctx, waitTimeout)
	}
	s.Word, s.Restore = float64(firstDatagram.Sub(began).Microseconds())/1000, millisecondsSince(began)
	return err
}

func takeVmctlSnapshot(ctx context.Context, g *burdened.BenchmarkGuest, name string) (snapshotSample, error) {
	s := snapshotSample{Way: byVmctl, Time: time.Now()}
	text, err := g.A.RunVmctl(ctx, "--output", "json", "snapshot", "create", lab.GuestName, name)
	if err != nil {
		return s, err
	}
	s.Total = millisecondsSince(s.Time)
	var snapshot api.Snapshot
	if err := json.Unmarshal([]byte(text), &snapshot); err != nil {
		return s, err
	}
	s.Pause, s.Bytes = snapshot.PauseMS, snapshot.StoredBytes
	return s, nil
}

func millisecondsSince(since time.Time) float64 {
	return float64(time.Since(since).Microseconds()) / 1000
}
