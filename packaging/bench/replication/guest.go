package main

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"time"

	"vmctl/packaging/bench/burdened"
	"vmctl/packaging/lab"
)

// Replication methods (arms) that are measured only inside a guest.
const (
	armRestart = "vmctl, restart"
	armResume  = "vmctl, resume"
	// The last release whose replica ignores the guest's flushes.
	armReleaseRestart = "release 0.3.0, restart"
	armReleaseResume  = "release 0.3.0, resume"
)

// sqliteLoad runs SQLite transactions instead of single writes; see packaging/testguest/burden.
var sqliteLoad = load{name: "sqlite transactions"}

// secondDiskSize is the size of the guest's second disk in bytes.
const secondDiskSize = 64 << 20

// remotePort is the NBD port of the storage daemon on host b, the target of QEMU's own mirror.
const remotePort = "10809"

// guestRig is the test setup that measures writes inside a guest that vmctl runs in a lab. The
// guest has two disks; all loads except sqliteLoad write to the second.
type guestRig struct {
	*burdened.BenchmarkGuest
	remote  *exec.Cmd
	release *burdened.BenchmarkGuest // the same guest in a lab of release 0.3.0; nil if it is not measured
	active  *burdened.BenchmarkGuest // the guest that runs the loads
}

// newGuestRigWithRelease is like newGuestRig, but can also measure release 0.3.0.
func newGuestRigWithRelease(ctx context.Context, work string) (rig, error) {
	return startGuestRig(ctx, work, true)
}

func newGuestRig(ctx context.Context, work string) (rig, error) {
	return startGuestRig(ctx, work, false)
}

func startGuestRig(ctx context.Context, work string, withRelease bool) (_ rig, err error) {
	root, err := os.Getwd()
	if err != nil {
		return nil, err
	}
	binary, files, err := burdened.BuildVmctlAndGuest(ctx, root, work)
	if err != nil {
		return nil, err
	}
	if err := os.Setenv("TMPDIR", filepath.Dir(filepath.Dir(work))); err != nil { // labs are created under TMPDIR
		return nil, err
	}
	second := filepath.Join(work, "second")
	if err := writeIdenticalFiles(secondDiskSize, second, filepath.Join(work, "far1")); err != nil {
		return nil, err
	}
	if err := exec.CommandContext(ctx, "cp", files.Disk, filepath.Join(work, "far0")).Run(); err != nil {
		return nil, err
	}
	g := &guestRig{}
	if g.BenchmarkGuest, err = burdened.StartGuest(ctx, binary, files, "--disk", "image="+second); err != nil {
		return nil, err
	}
	args := []string{"netns", "exec", g.B.NetNamespace(), "qemu-storage-daemon",
		"--nbd-server", "addr.type=inet,addr.host=" + g.B.Addr + ",addr.port=" + remotePort + ",max-connections=10"}
	for i := range 2 {
		args = append(args, "--blockdev", fmt.Sprintf("driver=file,node-name=f%d,filename=%s,aio=threads,cache.direct=off", i, filepath.Join(work, fmt.Sprintf("far%d", i))),
			"--blockdev", fmt.Sprintf("driver=raw,node-name=d%d,file=f%d,discard=unmap,detect-zeroes=unmap", i, i),
			"--export", fmt.Sprintf("type=nbd,id=e%d,node-name=d%d,name=d%d,writable=on", i, i, i))
	}
	g.remote = exec.Command("ip", args...) // killed with the lab at the latest
	g.remote.Stderr = os.Stderr
	if err := g.remote.Start(); err != nil {
		return nil, errors.Join(err, g.close())
	}
	if !withRelease {
		return g, nil
	}
	if binary, err = lab.ThirdRelease.BuildVmctl(ctx, root); err == nil {
		g.release, err = burdened.StartGuest(ctx, binary, files, "--disk", "image="+second)
	}
	if err != nil {
		return nil, errors.Join(err, g.close())
	}
	return g, nil
}

func (g *guestRig) start(ctx context.Context, arm string) error {
	idle := g.release
	if g.active = g.BenchmarkGuest; arm == armReleaseRestart || arm == armReleaseResume {
		g.active, idle = idle, g.active
	}
	if idle != nil { // its checkpoints would use the processors and the drive
		if err := idle.SetProtection(ctx, "none"); err != nil {
			return err
		}
	}
	switch arm {
	case armRestart, armReleaseRestart:
		return g.active.SetProtection(ctx, "restart")
	case armResume, armReleaseResume:
		return g.active.SetProtection(ctx, "resume")
	}
	if err := g.SetProtection(ctx, "none"); err != nil || arm == armNone {
		return err
	}
	for i := range 2 {
		err := blockGraph{g.Monitor}.mirror(ctx, i, object{"driver": "nbd", "export": fmt.Sprintf("d%d", i), "discard": "unmap", "detect-zeroes": "unmap",
			"server": object{"type": "inet", "host": g.B.Addr, "port": remotePort}})
		if err != nil {
			return err
		}
	}
	return nil
}

// stop removes QEMU's own mirrors. It leaves vmctl's protection on, because the next start sets the
// level anyway.
func (g *guestRig) stop(ctx context.Context, arm string) error {
	if arm != armQEMUMirror {
		return nil
	}
	return errors.Join(blockGraph{g.Monitor}.stopMirror(ctx, 0), blockGraph{g.Monitor}.stopMirror(ctx, 1))
}

func (g *guestRig) run(ctx context.Context, l load, duration time.Duration) (result, error) {
	query := url.Values{"seconds": {fmt.Sprint(duration.Seconds())}}
	path := "/sqlite"
	if l != sqliteLoad {
		path = "/write"
		query.Set("size", strconv.Itoa(l.size))
		query.Set("depth", strconv.Itoa(l.depth))
		query.Set("random", strconv.FormatBool(l.pattern == patternRandom))
	}
	began := time.Now()
	took, err := g.active.RunLoad(ctx, path, query)
	return resultOf(took, time.Since(began)), err
}

func (g *guestRig) processes() []process { return nil }

func (g *guestRig) close() error {
	var err error
	if g.remote.Process != nil {
		err = g.remote.Process.Kill()
		_ = g.remote.Wait() // reports the kill
	}
	if g.release != nil {
		err = errors.Join(err, g.release.Close())
	}
	return errors.Join(err, g.BenchmarkGuest.Close())
}
