package replication

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/vm"
)

// openStream asks the peer to open its replica for a replication stream on conn, and returns the
// answer. Canceling ctx aborts the request, but does not affect conn after openStream has returned.
// On error conn is closed.
func openStream(ctx context.Context, conn *wire.Conn, request records.OpenReplicaRequest) (answer records.OpenReplicaResponse, err error) {
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	err = transport.Call(conn, request, &answer)
	if !stop() || err != nil {
		conn.Close()
		return answer, errors.Join(err, ctx.Err())
	}
	return answer, nil
}

// syncRecords synchronizes the guest records with the peer. It fails if the peer does not support
// every field of the guest's spec, because such a peer must not get a replica.
func syncRecords(ctx context.Context, s *Primary) error {
	if now := s.guest.State(); now.UnlistedTakeover() != nil { // the former owner needs it before its disks become the replica
		if err := s.guest.UpdateRecord(func(*records.Guest) {}); err != nil {
			return err
		}
	}
	if err := s.host.Peers.SyncWith(ctx, s.ReplicaNode()); err != nil {
		return err
	}
	return s.host.Peers.Info(s.ReplicaNode()).CheckSupportsSpec(s.guest.Spec())
}

// sendCurrentBootFiles calls SendBootFiles with the guest's current spec.
func (s *Primary) sendCurrentBootFiles(ctx context.Context) error {
	return s.SendBootFiles(ctx, s.guest.Spec())
}

// SendBootFiles sends the kernel, initrd and CD images of spec that the peer is missing. spec may
// be a new spec that has not been stored yet.
func (s *Primary) SendBootFiles(ctx context.Context, spec vm.Spec) error {
	return s.sendBootFilesTo(ctx, s.ReplicaNode(), spec)
}

func (s *Primary) sendBootFilesTo(ctx context.Context, node string, spec vm.Spec) error {
	files, err := bootFiles(spec, s.guest.Layout)
	if err != nil || len(files)+len(spec.CDROMs) == 0 { // offer even an empty list if there are CD drives: the peer deletes CD images that are not offered
		return err
	}
	conn, err := s.host.Peers.DialBulk(ctx, node, records.PurposeBoot, s.guest.ID, wire.Options{ReadTimeout: time.Minute, WriteTimeout: 10 * time.Second})
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	var wanted records.MissingBootFiles
	if err := transport.Call(conn, files, &wanted); err != nil {
		return err
	}
	for _, name := range wanted.Names {
		if err := sendFile(conn, filepath.Join(s.guest.Layout.BootFilesDir(), filepath.Base(name))); err != nil {
			return fmt.Errorf("send %s: %w", name, err)
		}
	}
	if len(wanted.Names) == 0 {
		return nil
	}
	_, _, err = conn.Receive() // the peer confirms that it has stored all files
	return err
}

func bootFiles(spec vm.Spec, layout vm.Layout) (files []records.BootFile, err error) {
	for _, path := range slices.Compact(vm.CDImagePaths(spec, layout)) { // CD images are too large to hash, so their names identify them
		if info, err := os.Stat(path); err == nil {
			files = append(files, records.BootFile{Name: info.Name(), Size: info.Size()})
		}
	}
	for _, f := range []struct{ used, path string }{{spec.Kernel, layout.KernelPath()}, {spec.Initrd, layout.InitrdPath()}} {
		if f.used == "" {
			continue
		}
		size, sum, err := records.FileSHA256(f.path)
		if err != nil {
			return nil, fmt.Errorf("read the guest's boot file: %w", err)
		}
		files = append(files, records.BootFile{Name: filepath.Base(f.path), Size: size, Sum: sum})
	}
	return files, nil
}

func sendFile(conn *wire.Conn, path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	part := make([]byte, records.MaxBootFileChunk)
	for {
		n, err := io.ReadFull(file, part)
		if n > 0 {
			if err := conn.Send(records.KindBootFileChunk, part[:n]); err != nil {
				return err
			}
		}
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			return nil
		}
		if err != nil {
			return err
		}
	}
}
