package vmtest

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"

	"vmctl/store/sparse"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/nbd"
	"vmctl/vm/specs"
)

// rawImages implements vm.ImageReader. It leaves other formats to the real tools.
type rawImages struct{}

func (rawImages) Inspect(ctx context.Context, tool disk.QEMUImg, file vm.DiskFile) (disk.Info, error) {
	if file.Format != specs.FormatRaw {
		return vm.Platform{}.Images().Inspect(ctx, tool, file)
	}

	info, err := os.Stat(file.Path)
	if err != nil {
		return disk.Info{}, err
	}
	allocated, err := disk.AllocatedBytes(file.Path)
	return disk.Info{Format: file.Format, VirtualSize: info.Size(), ActualSize: allocated}, err
}

func (rawImages) Open(ctx context.Context, tool disk.QEMUImg, file vm.DiskFile, socket string, allowWriters bool) (*nbd.Client, <-chan error, error) {
	if file.Format != specs.FormatRaw {
		return vm.Platform{}.Images().Open(ctx, tool, file, socket, allowWriters)
	}

	image, err := os.Open(file.Path)
	if err != nil {
		return nil, nil, err
	}
	info, err := image.Stat()
	if err != nil {
		return nil, nil, errors.Join(err, image.Close())
	}

	export := nbd.Export{Device: rawImage{image, info.Size()}, ReadOnly: true}
	server := nbd.NewServer(map[string]nbd.Export{"": export}, slog.New(slog.DiscardHandler))
	clientEnd, serverEnd := net.Pipe()
	exited := make(chan error, 1)
	go func() {
		defer close(exited)
		defer image.Close()
		_ = server.ServeConn(ctx, serverEnd) // the client gets the error too
	}()

	client, err := nbd.Connect(ctx, clientEnd, "")
	if err != nil {
		return nil, nil, errors.Join(err, clientEnd.Close(), <-exited)
	}
	return client, exited, nil
}

// rawImage implements nbd.SparseDevice for a read-only export.
type rawImage struct {
	*os.File
	size int64
}

func (r rawImage) Size() int64 { return r.size }

func (r rawImage) NextDataRange(from int64) (start, end int64, err error) {
	data, err := sparse.NextDataRange(int(r.Fd()), from)
	return data.Start, data.End, err
}

func (rawImage) Discard(int64, int64, bool) error { return errors.ErrUnsupported }

func (rawImage) Flush() error { return nil }
