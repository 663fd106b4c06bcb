package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/node/records"
	"vmctl/node/replication/undo"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// Export writes a raw image into dir for each diverged disk that is or was stored as a block
// log. It returns the new files and whether they match the old disks exactly.
func (s *DivergedStore) Export(
	ctx context.Context, diverged records.DivergedDisks, dir string, progress func(done, total int64),
) (files []string, exact bool, err error) {
	s.copyMu.Lock()
	defer s.copyMu.Unlock()

	target := func(name string) string {
		return filepath.Join(dir, fmt.Sprintf("%s-%s-epoch-%d.%s", s.guest.Name(), name, diverged.Epoch, specs.FormatRaw))
	}
	for name, image := range wholeImages(diverged.Path) {
		err := exportDisk(ctx, nil, image, target(name), progress)
		if err != nil {
			return files, false, fmt.Errorf("export disk %s to %s: %w", name, target(name), err)
		}
		files = append(files, target(name))
	}

	isBaseIntact := disk.IsMissing(filepath.Join(diverged.Path, modifiedBaseMarker))
	logged, err := loggedDisks(diverged.Path)
	if err != nil || len(logged) == 0 {
		return files, err == nil && isBaseIntact, err
	}

	chain := s.guest.State().LocalState().Retained.ChainTo(diverged.Epoch)
	exact = chain != nil
	if !exact {
		chain = []uint64{diverged.Epoch}
	}
	for _, name := range logged {
		base, logs := s.exportSources(chain, name)
		exact = exact && base != ""
		err := exportDisk(ctx, logs, base, target(name), progress)
		if err != nil {
			return files, false, fmt.Errorf("export disk %s to %s: %w", name, target(name), err)
		}
		files = append(files, target(name))
	}
	return files, exact && isBaseIntact && s.isExact(chain), nil
}

// loggedDisks returns the names of the disks that have a block log in a directory of diverged disks.
func loggedDisks(dir string) (names []string, _ error) {
	entries, err := os.ReadDir(dir)
	for _, entry := range entries {
		name, isLog := strings.CutSuffix(entry.Name(), divergedSuffix)
		if isLog {
			names = append(names, name)
		}
	}
	return names, err
}

// isExact reports whether the logs of a chain still have every block that was overwritten in the replica.
func (s *DivergedStore) isExact(chain []uint64) bool {
	retained := s.guest.State().LocalState().Retained
	return slices.Equal(chain, retained.ChainTo(chain[len(chain)-1])) && !s.isFromEarlierBoot(*retained)
}

// exportSources returns a raw image, or "" if there is none, and the logs that turn it into the old disk, newest first.
func (s *DivergedStore) exportSources(chain []uint64, name string) (base string, logs []string) {
	base = s.currentImage(name)
	for _, epoch := range chain {
		if rescued := filepath.Join(s.divergedDir(epoch), name+"."+specs.FormatRaw); !disk.IsMissing(rescued) {
			base, logs = rescued, nil
		}
		if log := filepath.Join(s.divergedDir(epoch), name+divergedSuffix); !disk.IsMissing(log) || epoch == chain[len(chain)-1] {
			logs = append(logs, log)
		}
	}
	return base, logs
}

// currentImage returns the path of this node's raw image of a disk, or "".
func (s *DivergedStore) currentImage(name string) string {
	if image := s.replicaImage(name); hasDisk(s.guest.State().LocalState().Disks, name) && !disk.IsDeleted(image) {
		return image
	}
	for _, d := range s.guest.Spec().Disks {
		if file := s.guest.DiskFile(d); d.Name == name && file.Format == specs.FormatRaw && !disk.IsDeleted(file.Path) {
			return file.Path
		}
	}
	return ""
}

// exportDisk creates path from the image base, which may be "", and the logs.
func exportDisk(ctx context.Context, logs []string, base, path string, progress func(done, total int64)) error {
	if !disk.IsMissing(path) {
		return os.ErrExist
	}

	err := buildImage(ctx, logs, base, path+".part", progress)
	if err != nil {
		return err
	}

	err = disk.DurableRenameNoReplace(path+".part", path)
	if err != nil {
		_ = os.Remove(path + ".part")
	}
	return err
}

// buildImage is exportDisk without the rename. It removes the file after a failure.
func buildImage(ctx context.Context, logs []string, base, path string, progress func(done, total int64)) (err error) {
	size, _ := imageSize(base)
	var readers []*undo.DivergedBlockLogReader
	for _, log := range logs {
		blocks, err := undo.OpenDivergedBlockLog(log)
		if err != nil {
			return err
		}
		defer blocks.Close()
		readers = append(readers, blocks)
		size = readers[0].OldDiskSize()
	}

	image, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer func() {
		err = errors.Join(err, image.Close())
		if err != nil {
			_ = os.Remove(path)
		}
	}()

	if base != "" {
		err = reflinkOrCopy(ctx, base, image, size, progress)
	}
	err = cmp.Or(err, context.Cause(ctx), image.Truncate(size))
	if err != nil {
		return err
	}
	for _, blocks := range readers {
		err = blocks.RestoreOldBlocks(image)
		if err != nil {
			return err
		}
	}
	return image.Sync()
}

// reflinkOrCopy fills an empty image. A reflink, as on XFS and Btrfs, takes no space and little time.
func reflinkOrCopy(ctx context.Context, base string, image *os.File, size int64, progress func(done, total int64)) error {
	source, err := os.Open(base)
	if err != nil {
		return err
	}
	defer source.Close()

	_, err = disk.Reflink(ctx, source, image, size, progress)
	if err == nil || ctx.Err() != nil {
		return context.Cause(ctx)
	}

	err = image.Truncate(0)
	if err != nil {
		return err
	}
	return disk.CopySparse(ctx, base, image, size, progress)
}
