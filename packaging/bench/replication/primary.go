package replication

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

	"vmctl/ha/wire"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/ledger"
	"vmctl/node/replication/mirror"
	"vmctl/node/transport"
	"vmctl/packaging/lab"
	"vmctl/vm"
	"vmctl/vm/nbd"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// connPurpose is the label with which the transport identifies the connection between primary and
// secondary.
const connPurpose = "bench-disks"

// markerInterval is the time between the markers that delimit checkpoints in the stream of
// replicated writes. It equals a guest's default checkpoint interval.
const markerInterval = 500 * time.Millisecond

// The two replication methods (arms) whose difference is the cost of the activity log.
const (
	armWithoutLog = "without the activity log"
	armWithLog    = "with the activity log"
)

// runPrimary replicates a disk in the same way as the agent that owns a guest, until runCtx is cancelled.
func runPrimary(ctx, runCtx context.Context, config childConfig) error {
	monitor, err := qmp.Dial(ctx, config.Monitor, nil)
	if err != nil {
		return err
	}
	defer monitor.Close()
	qemuMirror := &vm.DiskMirror{Monitor: monitor, Disks: []string{diskName}, DiskSlotNumbers: []int{0}, TargetSocket: config.Target, NBDSocket: config.Export}
	if config.Arm == armWithLog || config.Arm == armWithoutLog {
		return runProtector(ctx, runCtx, qemuMirror, config)
	}
	r, err := mirror.New(mirror.Options{
		Guest: guestName, Epoch: 1, Outdated: true,
		Disks: []mirror.Disk{{Name: diskName, Size: config.Size, Socket: config.Target, RequestLog: vm.RequestLogExport(diskName),
			OpenLiveDisk: func(ctx context.Context) (mirror.LiveDiskReader, error) {
				return nbd.Dial(ctx, config.Export, diskName)
			}}},
		MarkReplicaOutdated: func(context.Context) error { return nil }, MarkReplicaInSync: func(context.Context) error { return nil },
	}, slog.New(slog.DiscardHandler))
	if err != nil {
		return err
	}
	return serveMirror(ctx, runCtx, r, qemuMirror, config)
}

func serveMirror(ctx, runCtx context.Context, r *mirror.Replicator, qemuMirror *vm.DiskMirror, config childConfig) error {
	listeners, err := r.Listen()
	if err != nil {
		return err
	}
	serving, cancel := context.WithCancel(ctx)
	defer cancel()
	served, detached := make(chan error, 1), make(chan error, 1)
	go func() { served <- r.Serve(serving, listeners) }()
	if err := qemuMirror.Start(ctx); err != nil {
		return err
	}
	conn, err := dialSecondary(ctx, config)
	if err != nil {
		return err
	}
	go func() {
		detached <- r.AttachStream(serving, conn, mirror.ReplicaInfo{SupportsHoles: true, SupportsFlush: true})
	}()
	err = lab.Eventually(ctx, time.Minute, func() error {
		if r.State().Phase != mirror.InSync {
			return errors.New("the replica is not in sync yet")
		}
		return nil
	})
	if err == nil {
		err = reportReady("in sync")
	}
	if err == nil {
		err = sendMarkers(runCtx, r)
	}
	err = errors.Join(err, qemuMirror.Stop(ctx))
	cancel()
	<-detached // the error on this channel only reports the cancellation
	return errors.Join(err, <-served)
}

func dialSecondary(ctx context.Context, config childConfig) (*wire.Conn, error) {
	identity, err := transport.ParseTLSIdentity(config.Identity)
	if err != nil {
		return nil, err
	}
	return identity.Dial(ctx, config.Peer, connPurpose, "", wire.Options{WriteTimeout: 10 * time.Second})
}

// sendMarkers inserts a checkpoint marker every markerInterval until ctx is cancelled.
func sendMarkers(ctx context.Context, r *mirror.Replicator) error {
	ticker := time.NewTicker(markerInterval)
	defer ticker.Stop()
	for {
		if err := r.QueueRollbackMarker(ctx, uint64(time.Now().UnixNano())); err != nil {
			return err
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return nil
		}
	}
}

// runProtector replicates a disk with the agent's own checkpoint.Protector, as for a guest with
// protection restart. Every run starts with an empty activity log, if it has one.
func runProtector(ctx, runCtx context.Context, qemuMirror *vm.DiskMirror, config childConfig) (err error) {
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

func activityLogConfig(dir string, monitor qmp.Executor, config childConfig) (*checkpoint.ActivityLogConfig, error) {
	l := ledger.Open(ledger.Options{
		Dir: dir, ActivityLogFileName: "activity", Guest: guestName,
		ImagePath: func(string) string { return config.Image }, Log: slog.New(slog.DiscardHandler),
	})
	return &checkpoint.ActivityLogConfig{
		Ledger: l,
		WriteTracker: &vm.DiskWriteTracker{Monitor: monitor, Disks: []vm.BlockDevice{{Monitor: monitor, Name: diskName}},
			ActivityLogSocket: filepath.Join(dir, "log"), NBDSocket: config.Export},
		ConnectToGuard:    func(context.Context) (io.Closer, error) { return io.NopCloser(nil), nil }, // a storage daemon has no guard
		MaxHotExtentBytes: specs.Protection{}.ActivityLogHotSetBytes,
	}, l.RecordQEMUStart()
}

// storageDaemon is the checkpoint.Machine of a qemu-storage-daemon, which has no vCPUs to pause.
type storageDaemon struct{ checkpoint.Machine }

func (storageDaemon) QueryStatus(context.Context) (string, error) { return "running", nil }

func (storageDaemon) WithRunStateLock(ctx context.Context, f func(context.Context) error) error {
	return f(ctx)
}
