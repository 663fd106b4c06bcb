package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/node/transport"
)

// The replication methods, called arms as in an experiment. The values are stored in Sample.Arm.
const (
	armNone  = "not replicated"
	armTwice = "written twice here"
	armStock = "QEMU's mirror"
	armCopy  = "QEMU's mirror, copied on"
	armOurs  = "ours"
	armOther = "ours, another build"
)

// diskSize returns the size in bytes of the disk for the block-layer measurement.
func diskSize() int64 { return *size << 20 }

// build is a build of this program together with its running secondary process.
type side struct {
	program string
	peer    *child
	addr    transport.Remote
}

// blockRig is the rig that measures at the block layer, without a guest.
type blocks struct {
	dir      string
	near     *daemon // stands in for the guest's QEMU
	far      *daemon // target of QEMU's own mirror
	port     string  // NBD port of the remote daemon
	self     string  // path of this program
	ours     map[string]*side
	identity transport.Sealed
	owner    *child  // the primary or the proxy, while its arm is active
	load     *writer // connected while an arm is active
}

func newBlocks(ctx context.Context, dir string) (_ rig, err error) {
	b := &blocks{dir: dir, ours: map[string]*side{}}
	defer func() {
		if err != nil {
			err = errors.Join(err, b.close())
		}
	}()
	for _, name := range []string{"near", "far", "peer"} {
		if err := os.MkdirAll(filepath.Join(dir, name), 0o700); err != nil {
			return nil, err
		}
	}
	if err := fillEqual(diskSize(), b.path("near/disk"), b.path("near/second"), b.path("far/disk"), b.path("peer/disk"), b.path("peer/other")); err != nil {
		return nil, err
	}
	if b.near, err = startDaemon(ctx, b.path("near"), b.path("near/disk")); err != nil {
		return nil, err
	}
	if b.far, err = startDaemon(ctx, b.path("far"), b.path("far/disk")); err != nil {
		return nil, err
	}
	if b.port, err = freePort(); err != nil {
		return nil, err
	}
	far := block{b.far.monitor}
	if err := far.serve(ctx, object{"type": "inet", "data": object{"host": "127.0.0.1", "port": b.port}}); err != nil {
		return nil, err
	}
	if err := far.export(ctx, "d0", "far"); err != nil {
		return nil, err
	}
	identity, err := transport.Found("bench", "bench", "bench")
	if err != nil {
		return nil, err
	}
	b.identity = identity.Sealed
	if b.self, err = os.Executable(); err != nil {
		return nil, err
	}
	if err := b.follow(ctx, armOurs, b.self, "peer/disk"); err != nil || *against == "" {
		return b, err
	}
	return b, b.follow(ctx, armOther, *against, "peer/other")
}

// startSecondary starts program as the secondary for one of vmctl's arms.
func (b *blocks) follow(ctx context.Context, arm, program, replica string) (err error) {
	s := &side{program: program, addr: transport.Remote{Name: b.identity.Node}}
	s.peer, err = startChild(ctx, program, rolePeer, peerOrders{Replica: b.path(replica), Size: diskSize(), Identity: b.identity, Profile: *profile}, &s.addr.Addr)
	if err == nil {
		b.ours[arm] = s
	}
	return err
}

func (b *blocks) path(name string) string { return filepath.Join(b.dir, name) }

// writeIdenticalFiles creates files of the given size with identical pseudo-random content, so that
// no block is zero.
func fillEqual(size int64, paths ...string) error {
	random := rand.NewChaCha8([32]byte{1})
	chunk := make([]byte, 1<<20)
	var files []io.Writer
	for _, path := range paths {
		file, err := os.Create(path)
		if err != nil {
			return err
		}
		defer file.Close()
		files = append(files, file)
	}
	all := io.MultiWriter(files...)
	for range size / int64(len(chunk)) {
		_, _ = random.Read(chunk) // never fails
		if _, err := all.Write(chunk); err != nil {
			return err
		}
	}
	return nil
}

func (b *blocks) arms() []string {
	if *against == "" {
		return blockArms
	}
	return append(slices.Clone(blockArms), armOther)
}

func (b *blocks) loads() []load { return blockLoads }

func (b *blocks) start(ctx context.Context, arm string) (err error) {
	near, socket := block{b.near.monitor}, b.path("near/nbd")
	switch arm {
	case armTwice:
		err = near.mirror(ctx, 0, object{"driver": "raw", "file": object{"driver": "file", "filename": b.path("near/second"), "aio": "threads"}})
	case armStock:
		err = near.mirror(ctx, 0, object{"driver": "nbd", "export": "far", "discard": "unmap", "detect-zeroes": "unmap",
			"server": object{"type": "inet", "host": "127.0.0.1", "port": b.port}})
	case armCopy:
		if b.owner, err = startChild(ctx, b.self, roleCopier, copierOrders{From: b.path("near/copy"), To: net.JoinHostPort("127.0.0.1", b.port)}, new(string)); err != nil {
			return err
		}
		err = near.mirror(ctx, 0, object{"driver": "nbd", "export": "far", "discard": "unmap", "detect-zeroes": "unmap",
			"server": object{"type": "unix", "path": b.path("near/copy")}})
	case armOurs, armOther:
		ours := b.ours[arm]
		b.owner, err = startChild(ctx, ours.program, roleOwner, ownerOrders{Monitor: b.near.second, Target: b.path("near/mirror"), Export: socket,
			Size: diskSize(), Identity: b.identity, Peer: ours.addr, Profile: *profile}, new(string))
	}
	if err != nil {
		return err
	}
	if b.ours[arm] == nil { // in vmctl's arms, the mirror has already started the NBD server
		if err := near.serve(ctx, object{"type": "unix", "data": object{"path": socket}}); err != nil {
			return err
		}
	}
	node := "top0"
	if arm != armNone {
		if node, err = near.filter(ctx); err != nil {
			return err
		}
	}
	if err := near.export(ctx, node, "load"); err != nil {
		return err
	}
	b.load, err = dialWriter(socket, "load")
	return err
}

// freePort returns an unused loopback port. QEMU cannot pick one itself, because it does not report
// which port it chose.
func freePort() (string, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	_, port, err := net.SplitHostPort(listener.Addr().String())
	return port, errors.Join(err, listener.Close())
}

func (b *blocks) run(ctx context.Context, l load, turn time.Duration) (result, error) {
	return b.load.write(ctx, l, turn)
}

func (b *blocks) processes() []process {
	all := []process{{"writer", os.Getpid()}, {"QEMU", b.near.cmd.Process.Pid}, {"far daemon", b.far.cmd.Process.Pid}}
	if b.owner != nil {
		all = append(all, process{"between", b.owner.cmd.Process.Pid})
	}
	for _, arm := range slices.Sorted(maps.Keys(b.ours)) {
		all = append(all, process{"peer of " + arm, b.ours[arm].peer.cmd.Process.Pid})
	}
	return all
}

func (b *blocks) stop(ctx context.Context, arm string) error {
	near := block{b.near.monitor}
	err := b.load.close()
	if b.ours[arm] != nil {
		err = errors.Join(err, b.owner.stop())
		b.owner = nil
		return err
	}
	err = errors.Join(err, near.do(ctx, "nbd-server-stop", object{}))
	if arm != armNone {
		err = errors.Join(err, near.endMirror(ctx, 0))
	}
	if arm == armCopy {
		err = errors.Join(err, b.owner.stop())
		b.owner = nil
	}
	return err
}

func (b *blocks) close() (err error) {
	if b.owner != nil { // left over from an arm that failed to start
		err = b.owner.stop()
	}
	for _, d := range []*daemon{b.near, b.far} {
		if d != nil {
			err = errors.Join(err, d.close())
		}
	}
	for _, s := range b.ours {
		err = errors.Join(err, s.peer.stop())
	}
	if err != nil {
		return fmt.Errorf("end the bench: %w", err)
	}
	return nil
}
