package drives

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/vm/disk"
)

// FlushTimes is how long it takes to make one written page durable.
type FlushTimes struct{ Median, Worst time.Duration }

const (
	flushSamples = 31
	flushBudget  = 3 * time.Second // a slow drive gives fewer samples, because its guests wait meanwhile
	flushTimeout = 30 * time.Second
)

// TimeFlushes measures the drive of a directory.
func TimeFlushes(ctx context.Context, dir string) (FlushTimes, error) {
	ctx, cancel := context.WithTimeout(ctx, flushTimeout)
	defer cancel()
	return disk.WithinDeadline(ctx, "flush in "+dir, func() (FlushTimes, error) {
		file, err := os.CreateTemp(dir, ".flush-")
		if err != nil {
			return FlushTimes{}, err
		}
		defer file.Close()
		if err := os.Remove(file.Name()); err != nil {
			return FlushTimes{}, err
		}
		var times []time.Duration
		page := make([]byte, 4096)
		for end := time.Now().Add(flushBudget); len(times) < 3 || len(times) < flushSamples && time.Now().Before(end); {
			_, _ = rand.Read(page) // ZFS would skip an unchanged page
			began := time.Now()
			_, err := file.WriteAt(page, 0)
			if err = cmp.Or(err, unix.Fdatasync(int(file.Fd()))); err != nil {
				return FlushTimes{}, fmt.Errorf("flush a file in %s: %w", dir, err)
			}
			times = append(times, time.Since(began))
		}
		slices.Sort(times)
		return FlushTimes{times[len(times)/2], times[len(times)-1]}, nil
	})
}
