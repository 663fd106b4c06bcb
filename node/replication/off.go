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

// offlineStallTimeout is how long an offline copy may make no progress before it fails. A dropped
// connection is retried, and the copy continues where it stopped.
const offPatience = 10 * time.Second

// SyncOffline resyncs the peer's replica of a stopped guest. The replica is in sync if it returns
// nil. The caller must prevent the guest from starting and its disks from changing in the meantime.
func (s *Side) CopyOff(ctx context.Context, tell func(mirror.State)) error {
	// Mark the replica outdated first: the user may start the guest before the copy is complete.
	if err := s.detach(ctx); err != nil {
		return err
	}
	// Even the disks of a guest that never ran are an owner's disks and must not be mistaken for a
	// replica.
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

// copyDisks resyncs all disks with the replica, reconnecting as often as necessary.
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
			copier.AwaitGeneration(ctx) // otherwise migrating back needs a full resync
			whole()
			return nil
		},
	}
	dir, err := os.MkdirTemp(s.host.Place.Runtime, "t-") // after a crash the next agent removes it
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

// connectOffline has the peer prepare its replica, then copies over that connection until it
// closes. With a nil copier it only prepares the replica.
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

// offlineDisk is a read-only NBD connection to a disk of a stopped guest.
type shown struct {
	*nbd.Client
	ended <-chan error
}

func (s shown) Close() error { return errors.Join(s.Client.Close(), <-s.ended) }

// openOfflineDisk serves a disk of any format with qemu-nbd and connects to it for reading. If
// shared is set, the guest can still be started while the disk is open.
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
