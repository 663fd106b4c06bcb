package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot/mirror"
	"vmctl/snapshot/nbd"
	"vmctl/snapshot/wire"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// offPatience is how long a copy may get nowhere until it is given up: links come back,
// and it goes on where it was.
const offPatience = 10 * time.Second

// CopyOff completes the peer's replica of a guest that is off. The caller sees to it that
// nobody starts the guest or changes its disks meanwhile. After nil the replica counts.
// tell hears how far it is.
func (s *Side) CopyOff(ctx context.Context, tell func(mirror.State)) error {
	// What counted is of no use to a user who wants the guest to start in the middle.
	if err := s.detach(ctx); err != nil {
		return err
	}
	// The disks of a guest that never ran are an owner's too, and must not pass for a replica's.
	if now := s.guest.Now(); now.Place.Epoch == 0 {
		if err := s.guest.WritePlace(func(p *records.Place) { p.Epoch = now.Epoch }); err != nil {
			return err
		}
	}
	sizes, err := s.Sizes(ctx)
	if err != nil {
		return err
	}
	if len(sizes) == 0 {
		err = s.openOff(ctx, nil, nil)
	} else {
		err = s.copyDisks(ctx, sizes, tell)
	}
	if err != nil {
		return err
	}
	return s.guest.Attach(ctx, s.host.Runner.Core)
}

// copyDisks compares all disks with the replica's, over as many links as it takes.
func (s *Side) copyDisks(ctx context.Context, sizes []records.DiskSize, tell func(mirror.State)) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan struct{})
	whole := sync.OnceFunc(func() { close(done); cancel() })
	var copier *mirror.Replicator
	options := mirror.Options{
		Guest: s.guest.ID, Epoch: s.guest.Now().Epoch, Outdated: true, Degrade: s.detach,
		Rate: s.Pacer.diskRate, Ledger: s.guest.Ledger(),
		InSync: func(ctx context.Context) error {
			copier.AwaitGeneration(ctx) // or the way back would compare everything
			whole()
			return nil
		},
	}
	dir, err := os.MkdirTemp(s.host.Place.Runtime, "t-") // what a killed agent leaves of it, the next one removes
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	for i, d := range sizes {
		of := s.guest.Spec().Disks[i]
		socket := filepath.Join(dir, strconv.Itoa(i))
		options.Disks = append(options.Disks, mirror.Disk{
			Name: d.Name, Size: d.Size,
			Source: func(ctx context.Context) (mirror.Source, error) { return s.show(ctx, of, socket, false) },
		})
	}
	if copier, err = mirror.New(options, s.guest.Log); err != nil {
		return err
	}
	defer task.Start(ctx, func(ctx context.Context) { _ = copier.Serve(ctx, nil) })()
	defer task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, firstRetry, func() { tell(copier.State()) })
	})()
	least, moved := copier.State().Dirty, time.Now()
	for {
		err := s.openOff(ctx, sizes, copier)
		select {
		case <-done:
			return nil
		default:
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if now := copier.State().Dirty; now < least {
			least, moved = now, time.Now()
		}
		if time.Since(moved) > offPatience {
			return err
		}
		task.Pause(ctx, firstRetry)
	}
}

// openOff has the peer prepare its replica, and copies over that link until it is lost.
func (s *Side) openOff(ctx context.Context, sizes []records.DiskSize, copier *mirror.Replicator) error {
	if err := compare(ctx, s); err != nil {
		return err
	}
	if err := s.sendBoot(ctx); err != nil {
		return err
	}
	conn, err := s.host.Peer.Dial(ctx, records.PurposeDisks, s.guest.ID, wire.Options{WriteTimeout: 10 * time.Second})
	if err != nil {
		return err
	}
	now := s.guest.Now()
	answer, err := ask(ctx, conn, records.OpenRequest{Epoch: now.Epoch, Disks: sizes, From: now.Place.From, Spec: now.Record.Revision()})
	if err != nil {
		return err
	}
	if copier == nil {
		return conn.Close()
	}
	return copier.Attach(ctx, conn, peerOf(answer))
}

// shown is a disk of a guest that is off, as the copier reads it.
type shown struct {
	*nbd.Client
	ended <-chan error
}

func (s shown) Close() error { return errors.Join(s.Client.Close(), <-s.ended) }

// show opens a disk for reading, whatever its format. shared: the guest may be started.
func (s *Side) show(ctx context.Context, d vm.Disk, socket string, shared bool) (opened shown, err error) {
	if err := s.host.Runner.Vet(s.guest, d); err != nil {
		return opened, err
	}
	file := s.guest.Disk(d)
	if err := os.Remove(socket); err != nil && !errors.Is(err, os.ErrNotExist) {
		return opened, err
	}
	ended, err := (disk.Tool{Path: s.host.Runner.Host.QEMUImg}).Show(ctx, file.Path, file.Format, socket, shared)
	if err != nil {
		return opened, err
	}
	for {
		client, err := nbd.Dial(ctx, socket, "")
		if err == nil {
			return shown{client, ended}, nil
		}
		select {
		case failed := <-ended:
			return opened, errors.Join(fmt.Errorf("nobody shows the disk: %w", err), failed)
		case <-time.After(5 * time.Millisecond):
		}
	}
}
