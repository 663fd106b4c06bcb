package main

import (
	"errors"
	"math/rand/v2"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/packaging/testguest/work"
)

// disk is the device that /write writes to.
const disk = "/dev/vdb"

// write issues direct, synchronous disk writes of size bytes at the given queue depth, until the
// duration span has passed.
func (b *generator) write(size, depth int, random bool, span time.Duration) (loadResult, error) {
	file, err := os.OpenFile(disk, os.O_RDWR|unix.O_DIRECT|unix.O_DSYNC, 0)
	if err != nil {
		return loadResult{}, err
	}
	defer file.Close()
	end, err := file.Seek(0, 2)
	if err != nil || size <= 0 || depth <= 0 || int64(size) > end {
		return loadResult{}, errors.Join(errors.New("size or depth makes no sense"), err)
	}
	slots := end / int64(size)
	var mu sync.Mutex
	var result loadResult
	next := int64(0)
	nextOffset := func(took time.Duration) int64 {
		mu.Lock()
		defer mu.Unlock()
		if took > 0 {
			result.Took = append(result.Took, float64(took.Nanoseconds())/1000)
		}
		if next = (next + 1) % slots; random {
			next = rand.Int64N(slots)
		}
		return next * int64(size)
	}
	var writers sync.WaitGroup
	failed := make(chan error, depth)
	began := time.Now()
	for range depth {
		writers.Go(func() {
			content := work.PageAlignedBuffer(size)
			for i := range content {
				content[i] = byte(rand.Uint32())
			}
			for at := nextOffset(0); time.Since(began) < span; {
				content[0]++
				start := time.Now()
				if _, err := file.WriteAt(content, at); err != nil {
					failed <- err
					return
				}
				at = nextOffset(time.Since(start))
			}
		})
	}
	writers.Wait()
	close(failed)
	return result, <-failed
}
