package replication

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/replication/ledger"
	"vmctl/node/transport"
	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
	"vmctl/vm/qmp"
)

// The replication methods, called arms as in an experiment. The values are stored in sample.Arm.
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
	config := childConfig{Replica: b.path(replica), Size: diskSize(), Identity: b.identity, Profile: *profile}
	if s.secondary, err = startChild(ctx, program, rolePeer, config, &s.addr.Addr); err == nil {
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
		err = near.mirror(ctx, 0, nbdTarget("far", object{"type": "inet", "host": "127.0.0.1", "port": b.port}))
	case armProxied:
		config := childConfig{From: b.path("near/copy"), To: net.JoinHostPort("127.0.0.1", b.port)}
		if b.primary, err = startChild(ctx, b.self, roleCopier, config, new(string)); err != nil {
			return err
		}
		err = near.mirror(ctx, 0, nbdTarget("far", object{"type": "unix", "path": b.path("near/copy")}))
	case armVmctl, armOtherBuild, armWithLog, armWithoutLog:
		ours := b.buildFor(arm)
		b.primary, err = startChild(ctx, ours.program, roleOwner, childConfig{
			Arm: arm, Image: b.path("near/disk"), Monitor: b.local.spareMonitor, Target: b.path("near/mirror"), Export: socket,
			Size: diskSize(), Identity: b.identity, Peer: ours.addr, Profile: *profile,
		}, new(string))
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

type object = map[string]any

// daemon is a qemu-storage-daemon with one disk. Its block graph matches that of a guest: a disk
// device would attach to the node "top0", and the node "d0" holds the content.
type daemon struct {
	cmd          *exec.Cmd
	monitor      *qmp.Client
	spareMonitor string // second QMP socket, for the primary process
}

func startDaemon(ctx context.Context, dir, image string) (_ *daemon, err error) {
	d := &daemon{spareMonitor: filepath.Join(dir, "qmp1")}
	first := filepath.Join(dir, "qmp0")
	args := []string{}
	for i, socket := range []string{first, d.spareMonitor} {
		args = append(args, "--chardev", fmt.Sprintf("socket,id=m%d,path=%s,server=on,wait=off", i, socket), "--monitor", fmt.Sprintf("chardev=m%d", i))
	}
	d.cmd = exec.Command("qemu-storage-daemon", append(args,
		"--blockdev", "driver=file,node-name=f0,filename="+image+",aio=threads,cache.direct=off,cache.no-flush=off,discard=unmap",
		"--blockdev", "driver=raw,node-name=d0,file=f0,cache.direct=off,cache.no-flush=off,discard=unmap,detect-zeroes=unmap",
		"--blockdev", "driver=raw,node-name=low0,file=d0,cache.direct=off,cache.no-flush=off,discard=unmap",
		"--blockdev", "driver=raw,node-name=top0,file=low0,cache.direct=off,cache.no-flush=off,discard=unmap")...)
	d.cmd.Stderr = os.Stderr
	d.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := d.cmd.Start(); err != nil {
		return nil, err
	}
	err = lab.Eventually(ctx, 5*time.Second, func() (err error) {
		d.monitor, err = qmp.Dial(ctx, first, nil)
		return err
	})
	if err != nil {
		return nil, errors.Join(err, d.close())
	}
	return d, nil
}

func (d *daemon) close() error {
	if d.monitor != nil {
		_ = d.monitor.Close()
	}
	err := d.cmd.Process.Kill()
	_ = d.cmd.Wait() // reports the kill
	return err
}

// blockGraph modifies a QEMU's block graph over QMP.
type blockGraph struct{ qmp.Executor }

func (b blockGraph) do(ctx context.Context, command string, args object) error {
	return b.Execute(ctx, command, args, nil)
}

// serve starts the NBD server on addr.
func (b blockGraph) serve(ctx context.Context, addr object) error {
	return b.do(ctx, "nbd-server-start", object{"addr": addr})
}

func (b blockGraph) export(ctx context.Context, node, name string) error {
	return b.do(ctx, "block-export-add", object{"type": "nbd", "id": name, "node-name": node, "name": name, "writable": true})
}

// mirror starts a write-blocking mirror job from disk i to target, so that a write completes only
// after it has reached the target. Existing data is not copied.
func (b blockGraph) mirror(ctx context.Context, i int, target object) error {
	target["node-name"] = mirrorTarget(i)
	if err := b.do(ctx, "blockdev-add", target); err != nil {
		return err
	}
	return b.do(ctx, "blockdev-mirror", object{"job-id": mirrorJob(i), "device": fmt.Sprintf("top%d", i), "target": mirrorTarget(i), "sync": "none",
		"copy-mode": "write-blocking", "on-target-error": "report"})
}

// nbdTarget describes an NBD export as the target of a mirror job.
func nbdTarget(export string, server object) object {
	return object{"driver": "nbd", "export": export, "discard": "unmap", "detect-zeroes": "unmap", "server": server}
}

func mirrorJob(i int) string    { return fmt.Sprintf("bench%d", i) }
func mirrorTarget(i int) string { return fmt.Sprintf("target%d", i) }

// stopMirror cancels the mirror job of disk i and removes its target node.
func (b blockGraph) stopMirror(ctx context.Context, i int) error {
	if err := b.do(ctx, "block-job-cancel", object{"device": mirrorJob(i), "force": true}); err != nil {
		return err
	}
	err := lab.Eventually(ctx, 5*time.Second, func() error {
		var jobs []struct{ Device string }
		if err := b.Execute(ctx, "query-block-jobs", nil, &jobs); err != nil {
			return err
		}
		for _, j := range jobs {
			if j.Device == mirrorJob(i) {
				return errors.New("the mirror job is still running")
			}
		}
		return nil
	})
	return errors.Join(err, b.do(ctx, "blockdev-del", object{"node-name": mirrorTarget(i)}))
}

// mirroredRoot returns the name of the node that a guest's device would use while the disk is mirrored: the
// job's filter, or the top node if vmctl's request log lies between the two.
func (b blockGraph) mirroredRoot(ctx context.Context) (string, error) {
	nodes, err := testbed.BlockNodes(ctx, b)
	if err != nil {
		return "", err
	}
	root := ""
	for _, n := range nodes {
		switch n.Driver {
		case "blklogwrites":
			return "top0", nil
		case "mirror_top":
			root = n.Name
		}
	}
	if root == "" {
		return "", errors.New("the block graph has no mirror_top node")
	}
	return root, nil
}
