package main

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"runtime/pprof"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/replication/mirror"
	"vmctl/node/transport"
	"vmctl/packaging/lab"
	"vmctl/vm"
	"vmctl/vm/nbd"
	"vmctl/vm/qmp"
)

// connPurpose is the label with which the transport identifies the connection between primary and
// secondary.
const connPurpose = "bench-disks"

// markerInterval is the time between the markers that delimit checkpoints in the stream of
// replicated writes. It equals a guest's default checkpoint interval.
const markerInterval = 500 * time.Millisecond

// primaryConfig configures the primary process.
type primaryConfig struct {
	Arm, Image              string
	Monitor, Target, Export string
	Size                    int64
	Identity                transport.Credentials
	Peer                    transport.DialTarget
	Profile                 string
}

// runPrimary replicates a disk in the same way as the agent that owns a guest.
func runPrimary(ctx context.Context) (err error) {
	var config primaryConfig
	runCtx, err := readConfig(ctx, &config)
	if err != nil {
		return err
	}
	stop, err := startProfile(config.Profile, roleOwner)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stop()) }()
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

func serveMirror(ctx, runCtx context.Context, r *mirror.Replicator, qemuMirror *vm.DiskMirror, config primaryConfig) error {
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

func dialSecondary(ctx context.Context, config primaryConfig) (*wire.Conn, error) {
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

// startProfile starts a CPU profile in dir. It does nothing if dir is empty.
func startProfile(dir, role string) (stop func() error, err error) {
	if dir == "" {
		return func() error { return nil }, nil
	}
	file, err := os.Create(filepath.Join(dir, role+".pprof"))
	if err != nil {
		return nil, err
	}
	return func() error {
		pprof.StopCPUProfile()
		return file.Close()
	}, pprof.StartCPUProfile(file)
}
