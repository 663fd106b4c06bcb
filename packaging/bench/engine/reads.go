package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/packaging/lab/native"
	"vmctl/vm/wait"
)

const readCache = 192 * miB

var readLoads = []struct {
	name  string
	reads native.Reads
}{
	{"4 KiB at depth 32", native.Reads{Size: 4 * kiB, Area: smallDisk, Cache: readCache, Depth: 32}},
	{"1 MiB at depth 4", native.Reads{Size: miB, Area: smallDisk, Cache: readCache, Depth: 4}},
}

// measureReads compares reads from the host's page cache with those of an unprotected guest.
func (s *site) measureReads(ctx context.Context) error {
	var guests []*native.Managed
	for _, level := range slices.Concat([]string{"none"}, levels) {
		guest, err := s.readingGuest(ctx, level)
		if err != nil {
			return err
		}
		guests = append(guests, guest)
	}

	for _, load := range slices.Repeat(readLoads, 3) {
		unprotected, err := readRate(ctx, guests[0], load.reads)
		if err != nil {
			return err
		}

		for _, guest := range guests[1:] {
			rate, err := readRate(ctx, guest, load.reads)
			err = errors.Join(err, checkSynced(ctx, guest))
			if err != nil {
				return err
			}
			s.compare(fmt.Sprintf("reads of %s, %s (MiB/s)", load.name, guest.Name), rate, "no protection", unprotected)
		}

		err = guests[len(guests)-1].AwaitCheckpoint(ctx) // its backlog would slow the next guest down
		if err != nil {
			return err
		}
	}
	return nil
}

func (s *site) readingGuest(ctx context.Context, level string) (*native.Managed, error) {
	guest, err := native.Create(ctx, s.Lab, s.kernel, level, "--memory", "256M", "--disk", fmt.Sprintf("%dM,format=raw", smallDisk/miB))
	if err != nil {
		return nil, err
	}
	err = guest.Cover(ctx, sequential)
	if err != nil || level == "none" {
		return guest, err
	}
	return guest, protect(ctx, guest, level)
}

// readRate returns the MiB per second that a guest reads.
func readRate(ctx context.Context, guest *native.Managed, load native.Reads) (float64, error) {
	err := guest.Read(ctx, load)
	if err != nil {
		return 0, err
	}

	began := time.Now()
	first, firstErr := native.ReadCounters(guest.RAMFile)
	wait.Sleep(ctx, scaled(2*time.Second))
	last, lastErr := native.ReadCounters(guest.RAMFile)
	rate := float64(last.Reads-first.Reads) * float64(load.Size) / miB / time.Since(began).Seconds()

	return rate, errors.Join(firstErr, lastErr, guest.Rest(ctx))
}
