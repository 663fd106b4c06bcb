package main

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/replication/mirror"
	"vmctl/node/replication/undo"
	"vmctl/node/transport"
)

const (
	guestName = "bench"
	diskName  = "d0"
)

// secondaryConfig configures the secondary process.
type secondaryConfig struct {
	Replica  string // path of the replica image
	Size     int64
	Identity transport.Credentials
	Profile  string
}

// runSecondary maintains a disk replica in the same way as the peer's agent: it applies writes,
// keeps the undo log and commits each marker.
func runSecondary(ctx context.Context) (err error) {
	var config secondaryConfig
	ctx, err = readConfig(ctx, &config)
	if err != nil {
		return err
	}
	stop, err := startProfile(config.Profile, rolePeer)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stop()) }()
	disk, err := undo.Open(config.Replica, config.Size)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, disk.Close()) }()
	quiet := slog.New(slog.DiscardHandler)
	receiver := mirror.NewReceiver(mirror.ReceiverOptions{Guest: guestName, Disks: map[string]*undo.Disk{diskName: disk}}, quiet)
	defer receiver.Stop()
	identity, err := transport.ParseTLSIdentity(config.Identity)
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	server := &transport.Server{
		Self: identity.Node, Authorizer: transport.NodeAuthorizer{Identity: func() *transport.TLSIdentity { return identity }, CheckMember: func(string) error { return nil }},
		Handlers: map[string]transport.ConnHandler{connPurpose: func(ctx context.Context, conn *wire.Conn, _ wire.Hello) { _ = receiver.Serve(ctx, conn) }},
		Log:      quiet,
	}
	if err := reportReady(listener.Addr().String()); err != nil {
		return err
	}
	committing := make(chan error, 1)
	go func() { committing <- commitMarkers(ctx, receiver, disk) }()
	return errors.Join(server.Serve(ctx, listener), <-committing)
}

// commitMarkers does the disk work of a checkpoint commit for each checkpoint marker from the
// primary: it syncs the replica and trims the undo log.
func commitMarkers(ctx context.Context, receiver *mirror.Receiver, disk *undo.Disk) error {
	for newest := uint64(0); ; {
		err := receiver.WaitForMarker(ctx, newest+1)
		switch {
		case ctx.Err() != nil:
			return nil
		case errors.Is(err, mirror.ErrLinkLost): // no primary runs between two replication methods
			time.Sleep(20 * time.Millisecond)
			continue
		case err != nil:
			return err
		}
		marks := disk.RollbackMarkers()
		newest = marks[len(marks)-1]
		if err := errors.Join(receiver.SyncToMarker(), disk.DropRollbackMarkersBefore(newest)); err != nil {
			return err
		}
	}
}
