package native

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"time"
)

const (
	// AreaStart is the address of the memory that the guest fills and dirties.
	AreaStart = 32 << 20
	// ChurnDiskSize is the part of its disk that Churn uses. It must begin as zeros.
	ChurnDiskSize = 16 << 20

	countersAddress = 0x200000
	pageSize        = 4096
	sectorSize      = 512
	timeout         = 2 * time.Minute
)

// The kinds of orders. They, order and Counters have their counterparts in guest/kernel.c.
const (
	rest = iota
	fill
	dirty
	write
	churn
	check
	commit
	disableCache
	read
	serve
)

type order struct {
	Kind, Pages, Rate, Places, Stride, Parts, Sectors, Depth, Random, Flush uint32
}

// Counters are what the guest has done and found since its boot.
type Counters struct {
	Orders       uint32 // the boot counts as the first
	Microseconds uint32 // the guest's clock, which stands still in a pause
	Pages        uint32
	Writes       uint32
	DiskErrors   uint32
	WrongBlocks  uint32
	WrongSums    uint32
	Reads        uint32
}

// ReadCounters reads the counters from a guest's RAM file, or from its replica.
func ReadCounters(path string) (Counters, error) {
	file, err := os.Open(path)
	if err != nil {
		return Counters{}, err
	}
	defer file.Close()

	var counters Counters
	err = binary.Read(io.NewSectionReader(file, countersAddress, pageSize), binary.LittleEndian, &counters)
	return counters, err
}

// Guest is the guest in one QEMU process. It works on an order until it gets the next.
type Guest struct {
	RAMFile      string
	SerialSocket string
}

// Rest ends the guest's work, and waits for its disk requests.
func (g Guest) Rest(ctx context.Context) error {
	return g.send(ctx, order{Kind: rest})
}

// Fill fills so many bytes of memory with data that compresses to half.
func (g Guest) Fill(ctx context.Context, area int64) error {
	return g.send(ctx, order{Kind: fill, Pages: uint32(area / pageSize)})
}

// Dirty makes the guest change all parts of random pages.
func (g Guest) Dirty(ctx context.Context, area, bytesPerSecond int64) error {
	return g.send(ctx, order{Kind: dirty, Pages: uint32(area / pageSize), Rate: uint32(bytesPerSecond / pageSize)})
}

// Writes describes a load on the disk. Sizes are in bytes.
type Writes struct {
	Size, Area int64
	Depth      uint32
	Random     bool
	FlushEvery uint32 // in writes; 0 means never. On SATA, each write has the FUA bit instead.
	// Only the first Used bytes of every Stride are written. Both default to Size.
	Used, Stride int64
}

func (w Writes) order() order {
	stride := cmp.Or(w.Stride, w.Size)
	o := order{
		Kind: write, Places: uint32(w.Area / stride), Stride: uint32(stride / sectorSize), Parts: uint32(max(1, w.Used/w.Size)),
		Sectors: uint32(w.Size / sectorSize), Depth: w.Depth, Flush: w.FlushEvery,
	}
	if w.Random {
		o.Random = 1
	}
	return o
}

// Write makes the guest write to its disk as fast as it can.
func (g Guest) Write(ctx context.Context, load Writes) error {
	return g.send(ctx, load.order())
}

// Reads describes random reads of the disk's first Area bytes. They fill Cache bytes of memory in turn.
type Reads struct {
	Size, Area, Cache int64
	Depth             uint32
}

// Read makes the guest read from its disk as fast as it can.
func (g Guest) Read(ctx context.Context, load Reads) error {
	return g.send(ctx, order{
		Kind: read, Pages: uint32(load.Cache / pageSize), Places: uint32(load.Area / load.Size),
		Sectors: uint32(load.Size / sectorSize), Depth: load.Depth,
	})
}

// DisableCache turns the write cache of a SATA disk off. The guest has turned it on at its boot, as Windows does.
func (g Guest) DisableCache(ctx context.Context) error {
	return g.send(ctx, order{Kind: disableCache})
}

// Cover writes a sequential load all over its area, and then rests.
func (g Guest) Cover(ctx context.Context, load Writes) error {
	before, err := g.awaitBoot(ctx)
	if err != nil {
		return err
	}

	err = g.Write(ctx, load)
	if err != nil {
		return err
	}

	_, err = g.await(ctx, "cover its disk", func(now Counters) bool { return now.Writes-before.Writes >= load.order().Places })
	if err != nil {
		return err
	}
	return g.Rest(ctx)
}

// Churn makes the guest change parts of random pages, and read, check and rewrite random blocks as
// fast as it can. The guest keeps account for Check, so Fill, Dirty and Write must not follow.
func (g Guest) Churn(ctx context.Context, area, bytesPerSecond int64) error {
	return g.send(ctx, order{
		Kind: churn, Pages: uint32(area / pageSize), Rate: uint32(bytesPerSecond / pageSize),
		Sectors: pageSize / sectorSize, Depth: 4, Flush: 64,
	})
}

// These are the findings of Check.
var (
	ErrWrongMemory = errors.New("the guest's memory does not match the checksum in its CPU")
	ErrWrongDisk   = errors.New("the guest's disk does not match the stamps in its memory")
	ErrRebooted    = errors.New("the guest remembers no write, so it has rebooted")
)

// Check ends Churn. The guest reads all that it has worked on, and proves that its CPU, its memory
// and its disk are of one instant, and have always been.
func (g Guest) Check(ctx context.Context) error {
	err := g.send(ctx, order{Kind: check, Sectors: pageSize / sectorSize, Depth: 32})
	if err != nil {
		return err
	}

	counters, err := ReadCounters(g.RAMFile)
	switch {
	case err != nil:
		return err
	case counters.Writes == 0:
		return ErrRebooted
	case counters.WrongSums > 0:
		return fmt.Errorf("%w: %+v", ErrWrongMemory, counters)
	case counters.WrongBlocks > 0:
		return fmt.Errorf("%w: %+v", ErrWrongDisk, counters)
	}
	return nil
}

// AwaitChurn waits until the guest has changed more of both its memory and its disk.
func (g Guest) AwaitChurn(ctx context.Context) error {
	before, err := g.awaitBoot(ctx)
	if err != nil {
		return err
	}

	_, err = g.await(ctx, "work", func(now Counters) bool { return now.Pages > before.Pages && now.Writes > before.Writes })
	return err
}

func (g Guest) send(ctx context.Context, o order) error {
	before, err := g.awaitBoot(ctx)
	if err != nil {
		return err
	}

	serial, err := net.Dial("unix", g.SerialSocket)
	if err != nil {
		return err
	}
	defer serial.Close()

	err = binary.Write(serial, binary.LittleEndian, o)
	if err != nil {
		return err
	}

	after, err := g.await(ctx, "take its order", func(now Counters) bool { return now.Orders > before.Orders })
	if after.DiskErrors > 0 {
		return fmt.Errorf("the guest has seen %d disk errors", after.DiskErrors)
	}
	return err
}

func (g Guest) awaitBoot(ctx context.Context) (Counters, error) {
	return g.await(ctx, "boot", func(now Counters) bool { return now.Orders > 0 })
}

func (g Guest) await(ctx context.Context, action string, done func(Counters) bool) (counters Counters, err error) {
	err = poll(ctx, func() error {
		counters, err = ReadCounters(g.RAMFile)
		if err == nil && !done(counters) {
			return fmt.Errorf("the guest does not %s: %+v", action, counters)
		}
		return err
	})
	return counters, err
}

// poll is like lab.Eventually, but quick enough for thousands of short waits.
func poll(ctx context.Context, condition func() error) error {
	began := time.Now()
	for {
		err := condition()
		waited := time.Since(began)
		if err == nil || ctx.Err() != nil || waited > timeout {
			return err
		}
		time.Sleep(min(10*time.Millisecond+waited/20, 100*time.Millisecond))
	}
}
