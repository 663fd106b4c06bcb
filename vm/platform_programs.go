package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/nbd"
)

// GuardFinder reaches the guard whose configuration is at a path, also if an earlier agent has launched it.
type GuardFinder interface {
	// Attach is guard.Attach.
	Attach(ctx context.Context, configPath string) (Guard, error)
	// KillUnresponsive is guard.KillUnresponsive.
	KillUnresponsive(ctx context.Context, configPath string) error
}

// Guards returns the GuardFinder of the platform.
func (p Platform) Guards() GuardFinder {
	if p.GuardFinder != nil {
		return p.GuardFinder
	}
	return guardProcesses{}
}

type guardProcesses struct{}

func (guardProcesses) Attach(ctx context.Context, configPath string) (Guard, error) {
	client, err := guard.Attach(ctx, configPath)
	if err != nil {
		return nil, err
	}
	return client, nil
}

func (guardProcesses) KillUnresponsive(ctx context.Context, configPath string) error {
	return guard.KillUnresponsive(ctx, configPath)
}

// ImageReader reads the disks of guests without their QEMU.
type ImageReader interface {
	Inspect(ctx context.Context, tool disk.QEMUImg, file DiskFile) (disk.Info, error)
	// Open connects to a server for the disk, which may listen at socket. The server exits when the client is closed, and
	// then reports its error. With allowWriters, the guest can be started meanwhile.
	Open(ctx context.Context, tool disk.QEMUImg, file DiskFile, socket string, allowWriters bool) (_ *nbd.Client, exited <-chan error, _ error)
}

// Images returns the ImageReader of the platform.
func (p Platform) Images() ImageReader {
	if p.ImageReader != nil {
		return p.ImageReader
	}
	return imageTools{}
}

// imageTools implements ImageReader with qemu-img and qemu-nbd.
type imageTools struct{}

func (imageTools) Inspect(ctx context.Context, tool disk.QEMUImg, file DiskFile) (disk.Info, error) {
	return tool.InfoWithFormat(ctx, file.Path, file.Format)
}

func (imageTools) Open(ctx context.Context, tool disk.QEMUImg, file DiskFile, socket string, allowWriters bool) (*nbd.Client, <-chan error, error) {
	err := os.Remove(socket)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, nil, err
	}

	exited, err := tool.ServeNBD(ctx, file.Path, file.Format, socket, allowWriters)
	if err != nil {
		return nil, nil, err
	}

	for {
		client, err := nbd.Dial(ctx, socket, "")
		if err == nil {
			return client, exited, nil
		}

		select {
		case exitErr := <-exited:
			return nil, nil, errors.Join(fmt.Errorf("connect to qemu-nbd: %w", err), exitErr)
		case <-time.After(5 * time.Millisecond):
		}
	}
}
