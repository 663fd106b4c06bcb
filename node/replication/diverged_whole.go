package replication

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// A block log gives the old disk only together with the replica, and nothing logs the writes of a guest that runs here. So a log
// that may have the only copy of acknowledged writes is replaced by a whole image before that. The image counts once the log is gone.

const (
	wholeSuffix = ".whole." + specs.FormatRaw
	// linkedWholeSuffix is for an image that lies beside a replica in another pool. Its link makes it a part of the diverged disks.
	linkedWholeSuffix = relocatedInfix + "whole." + specs.FormatRaw
)

// wholeImages yields the name of each disk in a directory of diverged disks whose log has been replaced, with its image.
func wholeImages(dir string) iter.Seq2[string, string] {
	return func(yield func(string, string) bool) {
		entries, _ := os.ReadDir(dir)
		for _, entry := range entries {
			name, isWhole := strings.CutSuffix(entry.Name(), linkedWholeSuffix)
			if !isWhole {
				name, isWhole = strings.CutSuffix(entry.Name(), wholeSuffix)
			}

			isComplete := isWhole && disk.IsMissing(filepath.Join(dir, name+divergedSuffix))
			if isComplete && !yield(name, disk.FollowSymlinks(filepath.Join(dir, entry.Name()))) {
				return
			}
		}
	}
}

// HasWholeImages reports whether MakeWhole has replaced a log of this node's diverged disks.
func HasWholeImages(diverged records.DivergedDisks) bool {
	for range wholeImages(diverged.Path) {
		return true
	}
	return false
}

// AwaitsWholeImages reports whether MakeWhole has work, and the resync has ended.
func (s *DivergedStore) AwaitsWholeImages() bool {
	now := s.guest.State()
	return s.needsReplica(now) && now.LocalState().Retained.Resynced
}

// MakeWhole replaces the logs that may have the only copy of acknowledged writes by whole images. Replication continues meanwhile.
func (s *DivergedStore) MakeWhole(ctx context.Context, progress func(done, total int64)) error {
	if !s.needsReplica(s.guest.State()) {
		return nil
	}

	s.copyMu.Lock()
	defer s.copyMu.Unlock()

	for now := s.guest.State(); s.needsReplica(now); now = s.guest.State() {
		var chain []uint64 // to the oldest log, on which no other depends
		for log := now.LocalState().Retained; log != nil; log = log.Previous {
			chain = append(chain, log.Epoch)
		}

		epoch := chain[len(chain)-1]
		err := s.replaceOldestLogs(ctx, chain, progress)
		wasRemoved := disk.IsMissing(s.divergedDir(epoch)) && s.guest.State().LocalState().Retained.ChainTo(epoch) == nil
		if err != nil && !wasRemoved {
			return fmt.Errorf("copy the diverged disks of epoch %d: %w", epoch, err)
		}
	}
	return nil
}

func (s *DivergedStore) replaceOldestLogs(ctx context.Context, chain []uint64, progress func(done, total int64)) error {
	epoch := chain[len(chain)-1]
	dir := s.divergedDir(epoch)
	names, err := loggedDisks(dir)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watch := func(done, total int64) {
		progress(done, total)
		if !s.isExact(chain) { // a failover or a user has ended them
			cancel(errLogsChanged)
		}
	}

	for _, name := range names {
		if err == nil {
			err = s.buildWholeImage(ctx, chain, name, watch)
		}
	}
	if err == nil {
		err = s.dropReplacedLogs(chain, names)
	}
	if err != nil {
		for _, name := range names {
			err = errors.Join(err, s.discardIncompleteImage(dir, name))
		}
		return err
	}

	name := s.guest.Name()
	s.host.Journal.Record(events.Info, "disks-kept", name, fmt.Sprintf("the diverged disks of %s, epoch %d, are whole images now, in %s", name, epoch, dir))
	s.host.Peers.TriggerSync()
	return nil
}

var errLogsChanged = errors.New("the blocks no longer match the replica")

func (s *DivergedStore) buildWholeImage(ctx context.Context, chain []uint64, name string, progress func(done, total int64)) error {
	epoch := chain[len(chain)-1]
	dir := s.divergedDir(epoch)
	err := s.discardIncompleteImage(dir, name)
	if err != nil {
		return err
	}

	base, logs := s.exportSources(chain, name)
	if base == "" {
		return fmt.Errorf("the replica of disk %s is missing", name)
	}

	path := filepath.Join(dir, name+wholeSuffix)
	if !disk.IsDevice(base) && !strings.HasPrefix(base, s.guest.Layout.State) { // the state directory is not sized for such a disk
		path = fmt.Sprintf("%s.whole-epoch-%d-%.8s", base, epoch, s.guest.ID)
		err = errors.Join(os.Symlink(path, filepath.Join(dir, name+linkedWholeSuffix)), disk.SyncDirectory(dir))
	}
	if err == nil {
		err = buildImageWithinRoom(ctx, logs, base, path, progress)
	}
	if err != nil {
		return err
	}
	return disk.SyncDirectory(filepath.Dir(path))
}

// checkRoom keeps a twentieth of the file system free, because the images of running guests grow in it.
func checkRoom(dir string, needed int64) error {
	free, capacity, err := disk.FileSystemSpace(dir)
	if err == nil && free-needed < capacity/20 {
		return fmt.Errorf("the image needs %v more, and %s has %v free, of which guests need %v: %w",
			specs.Size(needed), dir, specs.Size(free), specs.Size(capacity/20), syscall.ENOSPC)
	}
	return err
}

// canReflink reports whether a file in dir can share the blocks of the image base.
func canReflink(base, dir string) bool {
	source, err := os.Open(base)
	if err != nil {
		return false
	}
	defer source.Close()

	probe, err := os.OpenFile(dir, os.O_WRONLY|unix.O_TMPFILE, 0o600)
	if err != nil {
		return false
	}
	defer probe.Close()

	const firstBlocks = 64 << 10
	return unix.IoctlFileCloneRange(int(probe.Fd()), &unix.FileCloneRange{Src_fd: int64(source.Fd()), Src_length: firstBlocks}) == nil
}

// buildImageWithinRoom is buildImage that gives up at the reserve, because guests and other copies write meanwhile.
func buildImageWithinRoom(ctx context.Context, logs []string, base, path string, progress func(done, total int64)) error {
	dir := filepath.Dir(path)
	var logged int64 // the old blocks may fill holes of the image
	for _, log := range logs {
		size, err := disk.AllocatedBytes(log)
		if err != nil {
			return err
		}
		logged += size
	}

	needed, err := disk.AllocatedBytes(base)
	if canReflink(base, dir) {
		needed = 0
	}
	if err == nil {
		err = checkRoom(dir, needed+logged)
	}
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	return buildImage(ctx, logs, base, path, func(done, total int64) {
		progress(done, total)
		err := checkRoom(dir, logged)
		if err != nil {
			cancel(err)
		}
	})
}

// dropReplacedLogs is the commit point for each disk.
func (s *DivergedStore) dropReplacedLogs(chain []uint64, names []string) error {
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	if len(names) > 0 && !s.isExact(chain) {
		return errLogsChanged
	}

	epoch := chain[len(chain)-1]
	for _, name := range names {
		err := os.Remove(filepath.Join(s.divergedDir(epoch), name+divergedSuffix))
		if err != nil {
			return err
		}
	}

	err := disk.SyncDirectory(s.divergedDir(epoch))
	if err != nil {
		return err
	}
	return s.dropLog(epoch)
}

// discardIncompleteImage removes the whole image of a disk that still has its log.
func (s *DivergedStore) discardIncompleteImage(dir, name string) error {
	if disk.IsMissing(filepath.Join(dir, name+divergedSuffix)) {
		return nil
	}

	link := filepath.Join(dir, name+linkedWholeSuffix)
	for _, path := range []string{filepath.Join(dir, name+wholeSuffix), linkTarget(link), link} {
		err := os.Remove(path)
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}

// rescueUnresyncedWrites precedes an operator's promotion of a replica that a resync has left as a mix of old and new data. The only
// copy of the writes that the resync has not reached is in the images, which the guest is about to overwrite.
func (s *Secondary) rescueUnresyncedWrites(ctx context.Context) error {
	retained := s.guest.State().LocalState().Retained
	if retained == nil || retained.Resynced || !s.Diverged.hasUnreplicatedWrites(retained.Epoch) {
		return nil
	}
	rep, err := s.open(ctx)
	if err != nil {
		return err
	}
	content := rep.DiskConsistency()
	if content.Consistent || content.HasPreResyncContent { // the guest continues with those writes
		return nil
	}

	name, epoch := s.guest.Name(), retained.Epoch
	s.warn("disks-kept", fmt.Sprintf("%s starts once its diverged disks of epoch %d are copied, because they may be the only copy of some writes; "+
		"`vmctl vm diverged %[1]s --rm %[2]d` gives them up", name, epoch))
	err = s.Diverged.MakeWhole(ctx, func(_, _ int64) {})
	if err != nil {
		return fmt.Errorf("%w; they may be the only copy of some writes: export them with `vmctl vm diverged %s --export %d --to DIR` on this node, "+
			"remove them with --rm, and start the guest", err, name, epoch)
	}
	return nil
}

// promotionCopyTimeout is how long a failover waits for whole images. That suffices for a small disk, or for a reflink.
const promotionCopyTimeout = 3 * time.Second

// makeWholeBeforePromotion never prevents a promotion: the diverged blocks, which have the acknowledged writes, remain anyway.
// An image whose copy has not ended by then is discarded.
func (s *DivergedStore) makeWholeBeforePromotion(ctx context.Context) error {
	if !s.needsReplica(s.guest.State()) {
		return nil
	}

	copyCtx, cancel := context.WithTimeout(ctx, promotionCopyTimeout)
	defer cancel()

	// The copy may wait for another one, or for a sync. If it ends late, dropReplacedLogs finds that the logs have ended.
	done := make(chan error, 1)
	go func() { done <- s.MakeWhole(copyCtx, func(_, _ int64) {}) }()

	var err error
	select {
	case err = <-done:
	case <-copyCtx.Done():
		err = errors.New("the copy would delay the guest")
	}
	if err != nil && ctx.Err() == nil {
		s.warn("disks-kept", fmt.Sprintf("the diverged blocks of %s are retained, but do not become whole images: %v", s.guest.Name(), err))
	}
	return context.Cause(ctx)
}
