package replication

import (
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

// Export writes a raw image into dir for each diverged disk that is stored as a block
// log. It returns the new files and whether they match the old disks exactly.
func (s *DivergedStore) Export(
	ctx context.Context, diverged records.DivergedDisks, dir string, progress func(done, total int64),
) (files []string, exact bool, err error) {
	entries, err := os.ReadDir(diverged.Path)
	if err != nil {
		return nil, false, err
	}
	chain := s.guest.State().LocalState().Retained.ChainTo(diverged.Epoch)
	if exact = chain != nil; !exact {
		chain = []uint64{diverged.Epoch}
	}
	for _, entry := range entries {
		name, ok := strings.CutSuffix(entry.Name(), divergedSuffix)
		if !ok {
			continue
		}
		path := filepath.Join(dir, fmt.Sprintf("%s-%s-epoch-%d.%s", s.guest.Name(), name, diverged.Epoch, specs.FormatRaw))
		base, logs := s.exportSources(chain, name)
		exact = exact && base != ""
		if err := s.exportDisk(ctx, logs, base, path, progress); err != nil {
			return files, false, fmt.Errorf("export disk %s to %s: %w", name, path, err)
		}
		files = append(files, path)
	}
	retained := s.guest.State().LocalState().Retained
	return files, exact && slices.Equal(chain, retained.ChainTo(diverged.Epoch)) && !s.isFromEarlierBoot(*retained), nil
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

func (s *DivergedStore) exportDisk(ctx context.Context, logs []string, base, path string, progress func(done, total int64)) (err error) {
	var readers []*undo.DivergedBlockLogReader
	for _, log := range logs {
		blocks, err := undo.OpenDivergedBlockLog(log)
		if err != nil {
			return err
		}
		defer blocks.Close()
		readers = append(readers, blocks)
	}
	if !disk.IsMissing(path) {
		return os.ErrExist
	}
	image, err := os.OpenFile(path+".part", os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer func() {
		if err = errors.Join(err, image.Close()); err != nil {
			_ = os.Remove(image.Name())
		}
	}()
	if base != "" {
		if err := disk.CopySparse(ctx, base, image, readers[0].OldDiskSize(), progress); err != nil {
			return err
		}
	}
	for _, blocks := range readers {
		if err := errors.Join(blocks.RestoreOldBlocks(image), image.Sync()); err != nil {
			return err
		}
	}
	return disk.DurableRenameNoReplace(image.Name(), path)
}
