package engine

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/native"
	"vmctl/vm/wait"
)

const (
	turns      = 5
	smallDisk  = 128 * miB
	mirrorName = "QEMU's mirror with TLS"
)

var (
	levels = []string{"restart", "resume"}

	coverSmallDisk = native.Writes{Size: 64 * kiB, Area: smallDisk, Depth: 4}
	sequential     = native.Writes{Size: miB, Area: smallDisk, Depth: 4}
)

type diskLoad struct {
	name, unit string
	writes     native.Writes
}

var commitLoad = diskLoad{"4 KiB and a flush", "commits/s", native.Writes{Size: 4 * kiB, Area: smallDisk, Depth: 1, Random: true, FlushEvery: 1}}

var smallDiskLoads = []diskLoad{
	{"4 KiB at depth 1", "writes/s", native.Writes{Size: 4 * kiB, Area: smallDisk, Depth: 1, Random: true}},
	{"4 KiB at depth 32", "writes/s", native.Writes{Size: 4 * kiB, Area: smallDisk, Depth: 32, Random: true}},
	{"1 MiB in sequence", "MiB/s", sequential},
}

// protect sets a level with the durability that users get by default.
func protect(ctx context.Context, guest *native.Managed, level string) error {
	return guest.Protect(ctx, level, fmt.Sprint("--durable=", level == "resume"))
}

func (s *site) measurePause(ctx context.Context) error {
	guest, err := s.protectedGuest(ctx, "writer", "resume", smallDisk)
	if err != nil {
		return err
	}
	err = guest.Cover(ctx, coverSmallDisk)
	if err != nil {
		return err
	}
	err = guest.Write(ctx, sequential)
	if err != nil {
		return err
	}

	var pauses []float64
	end := time.Now().Add(scaled(8 * time.Second))
	for time.Now().Before(end) {
		view, err := guest.Await(ctx, lab.ReplicaSyncedSince(time.Now()))
		if err != nil {
			return err
		}
		pauses = append(pauses, view.Checkpoint.PauseMS)
	}

	s.record("pause during sequential writes (ms)", testbed.Median(pauses))
	s.record("longest pause during sequential writes (ms)", slices.Max(pauses))
	return nil
}

func (s *site) measureDisk(ctx context.Context) error {
	var guests []*native.Managed
	for _, level := range levels {
		guest, err := s.protectedGuest(ctx, level, level, smallDisk)
		if err != nil {
			return err
		}
		err = guest.Cover(ctx, coverSmallDisk)
		if err != nil {
			return err
		}
		guests = append(guests, guest)
	}

	err := s.compareWithMirror(ctx, guests, "writeback", smallDiskLoads)
	if err != nil {
		return err
	}
	return s.compareWithMirror(ctx, guests, "writethrough", []diskLoad{commitLoad})
}

func (s *site) compareWithMirror(ctx context.Context, guests []*native.Managed, cacheMode string, loads []diskLoad) error {
	mirror, err := s.startMirror(ctx, coverSmallDisk, cacheMode)
	if err != nil {
		return err
	}

	for _, load := range slices.Repeat(loads, turns) {
		peerRate, err := s.cachedRate(ctx, mirror.Guest, mirror.images, load.writes)
		err = errors.Join(err, mirror.check(ctx))
		if err != nil {
			return err
		}

		for _, guest := range guests {
			rate, err := s.cachedRate(ctx, guest.Guest, s.imagesOf(guest), load.writes)
			err = errors.Join(err, checkSynced(ctx, guest))
			if err != nil {
				return err
			}
			s.compare(fmt.Sprintf("%s, %s (%s)", load.name, guest.Name, load.unit), rate, mirrorName, peerRate)
		}
	}
	return mirror.remove(ctx)
}

func (s *site) measureWideDisk(ctx context.Context) error {
	// To save space and time, only the first 64 KiB of every 4 MiB hold data and are written.
	size := scaled[int64](64 * giB)
	cover := native.Writes{Size: 64 * kiB, Area: size, Depth: 4, Stride: 4 * miB}
	load := native.Writes{Size: 4 * kiB, Area: size, Depth: 32, Random: true, Used: cover.Size, Stride: cover.Stride}

	mirror, err := s.startMirror(ctx, cover, "writeback")
	if err != nil {
		return err
	}
	peerRate, err := uncachedRate(ctx, mirror.Guest, mirror.images, load)
	err = errors.Join(err, mirror.check(ctx), mirror.remove(ctx), s.syncDrives(ctx))
	if err != nil {
		return err
	}

	guest, err := s.protectedGuest(ctx, "wide", "restart", size)
	if err != nil {
		return err
	}
	err = guest.Cover(ctx, cover)
	if err != nil {
		return err
	}

	for _, level := range levels {
		err := protect(ctx, guest, level)
		if err != nil {
			return err
		}
		rate, err := uncachedRate(ctx, guest.Guest, s.imagesOf(guest), load)
		err = errors.Join(err, checkSynced(ctx, guest))
		if err != nil {
			return err
		}
		s.compare(fmt.Sprintf("4 KiB at depth 32 over %d GiB, %s (writes/s)", size/giB, level), rate, mirrorName, peerRate)
	}
	return nil
}

// imagesOf returns the paths of a guest's disk on its owner and on its partner.
func (s *site) imagesOf(guest *native.Managed) (paths []string) {
	for _, h := range s.Nodes() {
		paths = append(paths, filepath.Join(h.StateDir(), "guests", guest.UUID, "disks", "disk0.raw"))
	}
	return paths
}

// checkSynced fails if the guest has written without its replica, and therefore too fast.
func checkSynced(ctx context.Context, guest *native.Managed) error {
	view, err := guest.Show(ctx)
	if err != nil {
		return err
	}
	return lab.ReplicaSynced(view)
}

func (s *site) cachedRate(ctx context.Context, guest native.Guest, images []string, load native.Writes) (float64, error) {
	err := errors.Join(s.syncDrives(ctx), shell(ctx, `cat "$@"`, images...))
	if err != nil {
		return 0, err
	}
	return runWrites(ctx, guest, load, 0, scaled(1100*time.Millisecond))
}

func uncachedRate(ctx context.Context, guest native.Guest, images []string, load native.Writes) (float64, error) {
	for _, image := range images {
		err := lab.DropPageCache(image)
		if err != nil {
			return 0, err
		}
	}
	return runWrites(ctx, guest, load, scaled(2*time.Second), scaled(8*time.Second))
}

// runWrites returns the writes per second of a load, after its warm-up.
func runWrites(ctx context.Context, guest native.Guest, load native.Writes, warmUp, span time.Duration) (float64, error) {
	err := guest.Write(ctx, load)
	if err != nil {
		return 0, err
	}
	wait.Sleep(ctx, warmUp)

	rate, err := writeRate(guest, func() error {
		wait.Sleep(ctx, span)
		return ctx.Err()
	})
	return rate, errors.Join(err, guest.Rest(ctx))
}

// writeRate returns a guest's writes per second while a function runs.
func writeRate(guest native.Guest, during func() error) (float64, error) {
	began := time.Now()
	first, err := native.ReadCounters(guest.RAMFile)
	if err != nil {
		return 0, err
	}

	err = during()
	if err != nil {
		return 0, err
	}

	last, err := native.ReadCounters(guest.RAMFile)
	return float64(last.Writes-first.Writes) / time.Since(began).Seconds(), err
}
