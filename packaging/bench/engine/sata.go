package engine

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/packaging/lab/native"
)

// measureSATA compares the ways to honour FUA on SATA with QEMU's default, which does not, and with virtio.
func (s *site) measureSATA(ctx context.Context) error {
	guests, err := s.startSATAGuests(ctx)
	if err != nil {
		return err
	}

	for _, depth := range slices.Repeat([]uint32{1, 32}, 5) {
		rates := map[string]float64{}
		for name, guest := range guests {
			err := s.syncDrives(ctx)
			if err != nil {
				return err
			}

			load := native.Writes{Size: 4 * kiB, Area: smallDisk, Depth: depth, Random: true}
			rates[name], err = runWrites(ctx, guest, load, 0, scaled(time.Second))
			if err != nil {
				return err
			}
		}

		s.compare(fmt.Sprintf("SATA at depth %d, none (writes/s)", depth), rates["none"], "QEMU, which drops FUA", rates["cached"])
		s.compare(fmt.Sprintf("SATA at depth %d, O_DSYNC (writes/s)", depth), rates["none"], "QEMU without its write cache", rates["uncached"])
		s.compare(fmt.Sprintf("SATA at depth %d, restart (writes/s)", depth), rates["restart"], "virtio without flushes", rates["virtio"])
	}
	return nil
}

// startSATAGuests returns guests that have covered their disks.
func (s *site) startSATAGuests(ctx context.Context) (map[string]native.Guest, error) {
	guests := map[string]native.Guest{}
	for _, name := range []string{"cached", "uncached"} {
		guest, err := s.startPlainSATA(ctx, name)
		if err != nil {
			return nil, err
		}
		guests[name] = guest
	}

	var protected []*native.Managed
	for name, bus := range map[string]string{"none": "sata", "restart": "sata", "virtio": "virtio"} {
		guest, err := native.Create(ctx, s.Lab, s.kernel, name, "--memory", "64M", "--disk", fmt.Sprintf("%dM,bus=%s", smallDisk/miB, bus))
		if err != nil {
			return nil, err
		}
		guests[name] = guest.Guest
		if name != "none" {
			protected = append(protected, guest)
		}
	}

	var err error
	for _, guest := range guests {
		err = errors.Join(err, guest.Cover(ctx, coverSmallDisk))
	}
	for _, guest := range protected {
		err = errors.Join(err, guest.Protect(ctx, "restart"))
	}
	return guests, errors.Join(err, guests["uncached"].DisableCache(ctx))
}

func (s *site) startPlainSATA(ctx context.Context, name string) (native.Guest, error) {
	image := filepath.Join(s.A.Dir(), name+".raw")
	dir := filepath.Join(s.A.GuestRAMDir(), name)
	err := errors.Join(os.Mkdir(dir, 0o700), shell(ctx, `truncate -s "$@"`, fmt.Sprint(smallDisk), image))
	if err != nil {
		return native.Guest{}, err
	}

	guest, command := native.PlainSATA(s.kernel, image, dir)
	command = append([]string{"setsid"}, command...) // like a guest of vmctl, because the scheduler groups processes by session
	_, err = s.spawn(s.A, command...)
	return guest, err
}
