package scratch

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"sync"

	"vmctl/vm/disk"
	"vmctl/vm/nbd"
)

// Config describes the scratch files of one guest.
type Config struct {
	Dir       string           // an existing directory, in which the files have no names
	DiskSizes map[string]int64 // by the disk's name
}

// TargetExport returns the name of the export to which QEMU copies a disk's old content.
func TargetExport(diskName string) string { return "target/" + diskName }

// SavedExport returns the name of the read-only export of a disk's old content. Its block status
// reports exactly the saved clusters as data, and fails once a cluster may have been missed.
func SavedExport(diskName string) string { return "saved/" + diskName }

// serve serves the scratch files until ctx ends or a file fails. It writes an empty line to status when
// it is ready, and the failure before it closes the connections.
func serve(ctx context.Context, listener net.Listener, config Config, status io.Writer) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var once sync.Once
	var devices []*device
	giveUp := func(err error) {
		for _, d := range devices { // QEMU's connections may be closed before those of the readers
			d.markIncomplete()
		}
		once.Do(func() { fmt.Fprintln(status, err) })
		cancel()
	}

	exports := map[string]nbd.Export{}
	for name, size := range config.DiskSizes {
		file, err := createFile(config.Dir, size)
		if err != nil {
			return err
		}
		defer file.Close()

		saved := newDevice(size, file, giveUp)
		devices = append(devices, saved)
		// Without flushes, a pause of the guest neither waits for this server nor fails with it.
		exports[TargetExport(name)] = nbd.Export{Device: saved, NoFlush: true, OnDisconnect: saved.markIncomplete}
		exports[SavedExport(name)] = nbd.Export{Device: saved, ReadOnly: true}
	}

	fmt.Fprintln(status)
	return nbd.NewServer(exports, slog.New(slog.DiscardHandler)).Serve(ctx, listener)
}

// scratchFile is a sparse file without a name, which leaves the guests their reserve of free space.
type scratchFile struct {
	*os.File
	dir string
}

func createFile(dir string, size int64) (scratchFile, error) {
	file, err := os.CreateTemp(dir, "scratch-")
	if err != nil {
		return scratchFile{}, err
	}

	err = errors.Join(os.Remove(file.Name()), file.Truncate(size))
	if err != nil {
		return scratchFile{}, errors.Join(err, file.Close())
	}
	return scratchFile{file, dir}, nil
}

func (f scratchFile) WriteAt(p []byte, off int64) (int, error) {
	if err := disk.CheckFreeSpaceReserve(f.dir, int64(len(p))); err != nil {
		return 0, err
	}
	return f.File.WriteAt(p, off)
}
