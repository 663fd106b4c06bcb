package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/ledger"
	"vmctl/node/replication/mirror"
	"vmctl/packaging/lab"
	"vmctl/vm"
	"vmctl/vm/qmp"
)

// The two replication methods (arms) whose difference is the cost of the activity log.
const (
	armWithoutLog = "without the activity log"
	armWithLog    = "with the activity log"
)

// coldExtents is the number of extents in the hole at the end of the disk, which coldRandom writes
// to. Together with the disk's data they fit into the default hot set, so no extent cools.
const coldExtents = 768

// The write patterns that start on extents which the activity log has not marked hot.
var (
	coldSequential = load{name: "1 MiB sequential, cold extents", size: 1 << 20, depth: 1, pattern: patternOnePass}
	coldRandom     = load{name: "4 KiB, each to a cold extent", size: 4 << 10, depth: 1, pattern: patternOnePerExtent}
)

// runProtector replicates a disk with the agent's own checkpoint.Protector, as for a guest with
// protection restart. Every run starts with an empty activity log, if it has one.
func runProtector(ctx, runCtx context.Context, qemuMirror *vm.DiskMirror, config primaryConfig) (err error) {
	dir, err := os.MkdirTemp(filepath.Dir(config.Image), "ledger")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	var synced atomic.Bool
	settings := checkpoint.ProtectorConfig{
		UUID: guestName, Epoch: 1, Outdated: true, Disks: []checkpoint.MirroredDisk{{Name: diskName, Size: config.Size}},
		Mirror: qemuMirror, MirrorTargetSocket: config.Target, NBDSocket: config.Export, Machine: storageDaemon{},
		SequenceCounterPath: filepath.Join(dir, "sequence"),
		MarkReplicaOutdated: func(context.Context) error { return nil },
		MarkReplicaInSync:   func(context.Context) error { synced.Store(true); return nil },
		Log:                 slog.New(slog.DiscardHandler),
	}
	if config.Arm == armWithLog {
		if settings.ActivityLog, err = activityLogConfig(dir, qemuMirror.Monitor, config); err != nil {
			return err
		}
		// The dirty bitmaps would slow down the next method too.
		defer func() {
			err = errors.Join(err, settings.ActivityLog.WriteTracker.DropBitmaps(context.WithoutCancel(ctx), ""))
		}()
	}
	p, err := checkpoint.NewProtector(settings)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.Close()) }()
	if err := p.StartDiskMirrors(ctx); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.StopDiskMirrors(context.WithoutCancel(ctx))) }()
	linkCtx, disconnect := context.WithCancel(ctx)
	var link sync.WaitGroup
	defer link.Wait()
	defer disconnect()
	link.Go(func() {
		_ = p.ReplicateOverLink(linkCtx, func(ctx context.Context) (checkpoint.Stream, mirror.ReplicaInfo, error) {
			conn, err := dialSecondary(ctx, config)
			return conn, mirror.ReplicaInfo{SupportsHoles: true, SupportsFlush: true}, err
		}, nil, nil) // a lost link fails the checks below
	})
	check := func() error {
		if log := p.ActivityLogStatus(); log != nil && log.InactiveReason != "" {
			return fmt.Errorf("there is no activity log: %s", log.InactiveReason)
		}
		if !synced.Load() || p.MirrorState().Phase != mirror.InSync {
			return errors.New("the replica is not in sync")
		}
		return nil
	}
	if err := lab.Eventually(ctx, time.Minute, check); err != nil {
		return err
	}
	if err := reportReady("in sync"); err != nil {
		return err
	}
	<-runCtx.Done()
	return check()
}

func activityLogConfig(dir string, monitor qmp.Executor, config primaryConfig) (*checkpoint.ActivityLogConfig, error) {
	l := ledger.Open(ledger.Options{Dir: dir, ActivityLogFileName: "activity", Guest: guestName, ImagePath: func(string) string { return config.Image }, Log: slog.New(slog.DiscardHandler)})
	return &checkpoint.ActivityLogConfig{
		Ledger: l,
		WriteTracker: &vm.DiskWriteTracker{Monitor: monitor, Disks: []vm.BlockDevice{{Monitor: monitor, Name: diskName}},
			ActivityLogSocket: filepath.Join(dir, "log"), NBDSocket: config.Export},
		ConnectToGuard:    func(context.Context) (io.Closer, error) { return io.NopCloser(nil), nil }, // a storage daemon has no guard
		MaxHotExtentBytes: vm.Protection{}.ActivityLogHotSetBytes,
	}, l.RecordQEMUStart()
}

// storageDaemon is the checkpoint.Machine of a qemu-storage-daemon, which has no vCPUs to pause.
type storageDaemon struct{ checkpoint.Machine }

func (storageDaemon) QueryStatus(context.Context) (string, error) { return "running", nil }

func (storageDaemon) WithRunStateLock(ctx context.Context, f func(context.Context) error) error {
	return f(ctx)
}
