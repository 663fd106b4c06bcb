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

	"golang.org/x/sys/unix"

	"vmctl/node/replication/ledger"
	"vmctl/node/transport"
)

// The replication methods, called arms as in an experiment. The values are stored in Sample.Arm.
const (
	armNone        = "not replicated"
	armLocalMirror = "local mirror"
	armQEMUMirror  = "QEMU's mirror"
	armProxied     = "QEMU's mirror through a proxy"
	armVmctl       = "vmctl"
	armOtherBuild  = "vmctl, another build"
)

// dataSize returns how many bytes of data the disk of a block-layer measurement holds.
func dataSize() int64 { return *size << 20 }

// diskSize returns the size of that disk, which ends in a hole for writes to cold extents.
func diskSize() int64 { return dataSize() + coldExtents*ledger.ExtentSize }

// build is a build of this program together with its running secondary process.
type build struct {
	program   string
	secondary *child
	addr      transport.DialTarget
}

// blockRig is the test setup that measures writes at QEMU's block layer, without a guest.
type blockRig struct {
	dir      string
	local    *daemon // stands in for the guest's QEMU
	remote   *daemon // target of QEMU's own mirror
	port     string  // NBD port of the remote daemon
	self     string  // path of this program
	builds   map[string]*build
	identity transport.Credentials
	primary  *child  // vmctl's primary or the proxy, while a method that needs it is active
	load     *writer // NBD client; connected while a replication method is active
}

func newBlockRig(ctx context.Context, dir string) (_ rig, err error) {
	b := &blockRig{dir: dir, builds: map[string]*build{}}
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
	images := []string{b.path("near/disk"), b.path("near/second"), b.path("far/disk"), b.path("peer/disk"), b.path("peer/other")}
	if err := writeIdenticalFiles(dataSize(), images...); err != nil {
		return nil, err
	}
	for _, image := range images {
		if err := os.Truncate(image, diskSize()); err != nil {
			return nil, err
		}
	}
	if b.local, err = startDaemon(ctx, b.path("near"), b.path("near/disk")); err != nil {
		return nil, err
	}
	if b.remote, err = startDaemon(ctx, b.path("far"), b.path("far/disk")); err != nil {
		return nil, err
	}
	if b.port, err = freePort(); err != nil {
		return nil, err
	}
	far := blockGraph{b.remote.monitor}
	if err := far.serve(ctx, object{"type": "inet", "data": object{"host": "127.0.0.1", "port": b.port}}); err != nil {
		return nil, err
	}
	if err := far.export(ctx, "d0", "far"); err != nil {
		return nil, err
	}
	identity, err := transport.NewClusterIdentity("bench", "bench", "bench")
	if err != nil {
		return nil, err
	}
	b.identity = identity.Credentials
	if b.self, err = os.Executable(); err != nil {
		return nil, err
	}
	if err := b.startSecondary(ctx, armVmctl, b.self, "peer/disk"); err != nil || *otherBuild == "" {
		return b, err
	}
	return b, b.startSecondary(ctx, armOtherBuild, *otherBuild, "peer/other")
}

// startSecondary starts program, a build of this benchmark, as the replication secondary for arm,
// which is armVmctl or armOtherBuild.
func (b *blockRig) startSecondary(ctx context.Context, arm, program, replica string) (err error) {
	s := &build{program: program, addr: transport.DialTarget{Name: b.identity.Node}}
	s.secondary, err = startChild(ctx, program, rolePeer, secondaryConfig{Replica: b.path(replica), Size: diskSize(), Identity: b.identity, Profile: *profile}, &s.addr.Addr)
	if err == nil {
		b.builds[arm] = s
	}
	return err
}

func (b *blockRig) path(name string) string { return filepath.Join(b.dir, name) }

// writeIdenticalFiles creates files of the given size with identical pseudo-random content, so that
// no block is zero.
func writeIdenticalFiles(size int64, paths ...string) error {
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

// buildFor returns the build that replicates for a method, or nil if the method does not use vmctl.
func (b *blockRig) buildFor(arm string) *build {
	if arm == armWithLog || arm == armWithoutLog {
		arm = armVmctl
	}
	return b.builds[arm]
}

func (b *blockRig) start(ctx context.Context, arm string) (err error) {
	if err := b.flushImages(); err != nil {
		return err
	}
	near, socket := blockGraph{b.local.monitor}, b.path("near/nbd")
	switch arm {
	case armLocalMirror:
		err = near.mirror(ctx, 0, object{"driver": "raw", "file": object{"driver": "file", "filename": b.path("near/second"), "aio": "threads"}})
	case armQEMUMirror:
		err = near.mirror(ctx, 0, object{"driver": "nbd", "export": "far", "discard": "unmap", "detect-zeroes": "unmap",
			"server": object{"type": "inet", "host": "127.0.0.1", "port": b.port}})
	case armProxied:
		if b.primary, err = startChild(ctx, b.self, roleCopier, proxyConfig{From: b.path("near/copy"), To: net.JoinHostPort("127.0.0.1", b.port)}, new(string)); err != nil {
			return err
		}
		err = near.mirror(ctx, 0, object{"driver": "nbd", "export": "far", "discard": "unmap", "detect-zeroes": "unmap",
			"server": object{"type": "unix", "path": b.path("near/copy")}})
	case armVmctl, armOtherBuild, armWithLog, armWithoutLog:
		ours := b.buildFor(arm)
		b.primary, err = startChild(ctx, ours.program, roleOwner, primaryConfig{Arm: arm, Image: b.path("near/disk"), Monitor: b.local.spareMonitor, Target: b.path("near/mirror"), Export: socket,
			Size: diskSize(), Identity: b.identity, Peer: ours.addr, Profile: *profile}, new(string))
	}
	if err != nil {
		return err
	}
	if b.buildFor(arm) == nil { // for vmctl's replication, the mirror has already started the NBD server
		if err := near.serve(ctx, object{"type": "unix", "data": object{"path": socket}}); err != nil {
			return err
		}
	}
	node := "top0"
	if arm != armNone {
		if node, err = near.mirroredRoot(ctx); err != nil {
			return err
		}
	}
	if err := near.export(ctx, node, "load"); err != nil {
		return err
	}
	b.load, err = dialWriter(socket, "load")
	return err
}

// flushImages writes back what earlier methods left in the page cache, so that the next method does
// not compete with that writeback.
func (b *blockRig) flushImages() error {
	dir, err := os.Open(b.dir)
	if err != nil {
		return err
	}
	return errors.Join(unix.Syncfs(int(dir.Fd())), dir.Close())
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

func (b *blockRig) run(ctx context.Context, l load, duration time.Duration) (result, error) {
	return b.load.write(ctx, l, duration)
}

func (b *blockRig) processes() []process {
	all := []process{{"writer", os.Getpid()}, {"QEMU", b.local.cmd.Process.Pid}, {"far daemon", b.remote.cmd.Process.Pid}}
	if b.primary != nil {
		all = append(all, process{"between", b.primary.cmd.Process.Pid})
	}
	for _, arm := range slices.Sorted(maps.Keys(b.builds)) {
		all = append(all, process{"peer of " + arm, b.builds[arm].secondary.cmd.Process.Pid})
	}
	return all
}

func (b *blockRig) stop(ctx context.Context, arm string) error {
	near := blockGraph{b.local.monitor}
	err := b.load.close()
	if b.buildFor(arm) != nil {
		err = errors.Join(err, b.primary.stop())
		b.primary = nil
		return errors.Join(err, near.do(ctx, "nbd-server-stop", object{})) // the mirror leaves the server running
	}
	err = errors.Join(err, near.do(ctx, "nbd-server-stop", object{}))
	if arm != armNone {
		err = errors.Join(err, near.stopMirror(ctx, 0))
	}
	if arm == armProxied {
		err = errors.Join(err, b.primary.stop())
		b.primary = nil
	}
	return err
}

func (b *blockRig) close() (err error) {
	if b.primary != nil { // left over from a replication method that failed to start
		err = b.primary.stop()
	}
	for _, d := range []*daemon{b.local, b.remote} {
		if d != nil {
			err = errors.Join(err, d.close())
		}
	}
	for _, s := range b.builds {
		err = errors.Join(err, s.secondary.stop())
	}
	if err != nil {
		return fmt.Errorf("tear down the benchmark: %w", err)
	}
	return nil
}
