package transfer

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

func checkAbsolutePath(path string) error {
	if !filepath.IsAbs(path) {
		return api.Errorf(api.Usage, "%q is not an absolute path", path)
	}
	return nil
}

func isDirectory(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// fileError converts an error about an export file into an API error with a hint.
func fileError(op, path string, err error) error {
	op = fmt.Sprintf("%s: %s", op, path)
	switch {
	case isDirectory(path):
		return api.Errorf(api.Usage, "%s is a directory", op).WithHint("Give the name of a file in it, such as %s.", filepath.Join(path, "guest.vmctl"))
	case errors.Is(err, repository.ErrPartialExists):
		return api.Errorf(api.Conflict, "%s.part %v", op, repository.ErrPartialExists).WithHint("Use another name, or remove that file.")
	case errors.Is(err, fs.ErrExist):
		return api.Errorf(api.Conflict, "%s already exists", op).WithHint("Use another name, or remove that file.")
	case errors.Is(err, fs.ErrNotExist):
		return api.Errorf(api.NotFound, "%s: no such file or directory", op)
	case errors.Is(err, repository.ErrNotArchive):
		return api.Errorf(api.Usage, "%s: %v", op, repository.ErrNotArchive).WithHint("To use a disk image, run `vmctl vm create NAME --disk image=FILE`.")
	case errors.Is(err, unix.EFBIG):
		return api.Errorf(api.Failed, "%s: the file is too large for the file system", op).
			WithHint("FAT limits files to 4 GB. Use a disk with exFAT, ext4 or XFS.")
	case errors.Is(err, repository.ErrFull):
		return api.Errorf(api.Failed, "%s: not enough free space on the file system", op).
			WithHint("Free some space and run the command again; the export resumes where it stopped.")
	}
	return fmt.Errorf("%s: %w", op, err)
}

// findLocal returns the snapshot with the given ID on this node, and the store that holds it.
func findLocal(ctx context.Context, local *snapshot.LocalStore, id string) (*snapshot.Store, snapshot.Snapshot, error) {
	store, err := local.Open(ctx)
	if err != nil {
		return nil, snapshot.Snapshot{}, err
	}
	list, err := store.List(ctx)
	if i := slices.IndexFunc(list, func(s snapshot.Snapshot) bool { return s.ID == id }); i >= 0 {
		return store, list[i], nil
	}
	return nil, snapshot.Snapshot{}, errors.Join(api.Errorf(api.NotFound, "the snapshot is not on this node"), err)
}

func exportedGuestView(s snapshot.Record) *api.ExportedGuest {
	v := &api.ExportedGuest{
		VM: s.Spec.Name, UUID: s.VM, Time: api.Time{Time: s.Time}, State: s.RunState, Memory: s.Memory,
		QEMU: s.QEMU, Machine: s.Spec.Machine, Bytes: s.Bytes, Disks: []api.SnapshotDisk{},
	}
	for _, d := range s.Disks {
		v.Disks = append(v.Disks, api.SnapshotDisk{Name: d.Name, Size: d.Size})
	}
	return v
}

// transferSpaceInterval is how often free space is checked during an import or export.
const transferSpaceInterval = 10 * time.Millisecond

// watchTransferSpace calls cancel when the free space in dir falls below the amount that must stay
// free for guest disks.
func watchTransferSpace(ctx context.Context, dir string, cancel context.CancelCauseFunc) (stop func()) {
	return task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, transferSpaceInterval, func() {
			if free, total, err := disk.FileSystemSpace(dir); err == nil && free < snapshot.ReservedFreeBytes(total) {
				cancel(fmt.Errorf("%w: only %v free in %s, which is reserved for guests", vm.ErrNoSpace, specs.Size(free)/specs.MiB*specs.MiB, dir))
			}
		})
	})
}

// abortCauseOr returns the cause with which ctx was cancelled. It returns err if ctx is still
// active or the cause is a plain context.Canceled.
func abortCauseOr(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil && !errors.Is(cause, context.Canceled) {
		return cause
	}
	return err
}

// progressMeter sends rate-limited progress reports with an estimate of the remaining time.
type progressMeter struct {
	send       func(api.ImportExportProgress)
	work       api.ImportExportProgress
	began      time.Time
	lastReport time.Time
}

func newProgressMeter(progress func(api.ImportExportProgress), work api.ImportExportProgress, phase string) *progressMeter {
	work.Phase = phase
	return &progressMeter{send: progress, work: work, began: time.Now()}
}

// meterInterval is the minimum time between two reports of a progressMeter.
const meterInterval = 200 * time.Millisecond

func (p *progressMeter) report(done int64) {
	now := time.Now()
	if now.Sub(p.lastReport) < meterInterval {
		return
	}
	p.lastReport, p.work.DoneBytes = now, done
	if total := p.work.TotalBytes; total > 0 {
		p.work.Progress = min(1, float64(done)/float64(total))
	}
	if elapsed := now.Sub(p.began).Seconds(); elapsed > 2 && p.work.Progress > 0.01 {
		p.work.RemainingSeconds = elapsed / p.work.Progress * (1 - p.work.Progress)
	}
	p.send(p.work)
}
