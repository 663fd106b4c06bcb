package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"vmctl/packaging/lab"
	"vmctl/vm/qmp"
)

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
	var nodes []struct {
		Name   string `json:"node-name"`
		Driver string `json:"drv"`
	}
	if err := b.Execute(ctx, "query-named-block-nodes", object{"flat": true}, &nodes); err != nil {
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
