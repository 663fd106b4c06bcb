package checkpoint

import (
	"context"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/replication/mirror"
	"vmctl/vm/wait"
)

// reconnectTimeout is how long a restarted agent waits for QEMU to reconnect a disk mirror that
// blocks a guest write. QEMU retries after 1, 2, 4 and 8 s. The timeout covers the first retry,
// plus the time to connect and resend the write.
const (
	reconnectTimeout      = firstReconnectDelay + 250*time.Millisecond
	firstReconnectDelay   = time.Second
	reconnectPollInterval = 20 * time.Millisecond
	// adoptionLinkWait lets the writes to the first disk that reconnects wait for the other disks, and then for the link.
	adoptionLinkWait = 3 * time.Second
)

// AdoptDiskMirrors takes over the QEMU mirror jobs of a previous agent, whose resync bitmap must
// have been loaded. It succeeds only if no write has bypassed the jobs; after an error the caller
// must call StartDiskMirrors. The replica must be durably outdated, because blocked guest writes
// now complete without reaching the peer.
func (p *Protector) AdoptDiskMirrors(ctx context.Context) error {
	if p.replicator == nil {
		return nil
	}
	p.replicator.MarkReplicaOutdated()
	if err := p.BeginAdoption(ctx); err != nil {
		return err
	}
	return p.FinishAdoption(ctx)
}

// BeginAdoption is AdoptDiskMirrors for a replica that is in sync. The guest's writes wait for the next link, and QEMU exports
// its dirty bitmaps only when they have completed, so that link finishes the adoption. If it fails, call FinishAdoption.
//
// QEMU blocks a write while its mirror is disconnected, and resends the write to the next process
// that serves the socket. If QEMU times out first, the job fails permanently, which Check detects.
// A disk whose mirror has not reconnected yet is intact if it has no write in flight, because its
// next write triggers the reconnect.
func (p *Protector) BeginAdoption(ctx context.Context) error {
	if p.replicator == nil {
		return nil
	}
	p.replicator.ExpectLink(adoptionLinkWait)
	for began := time.Now(); ; {
		loaded, disconnected := p.replicator.ResyncBitmapLoaded()
		if !loaded {
			return fmt.Errorf("adopt the disk mirrors: the guest's writes since the previous agent stopped are unknown")
		}
		blocked, err := p.config.Mirror.DiskWaitingForTarget(ctx, disconnected)
		if err != nil {
			return fmt.Errorf("adopt the disk mirrors: %w", err)
		}
		if blocked == "" {
			p.isAdopting = true
			return nil
		}
		if time.Since(began) > reconnectTimeout {
			return fmt.Errorf("adopt the disk mirrors: a write to disk %s is still waiting for QEMU to reconnect", blocked)
		}
		if !wait.Sleep(ctx, reconnectPollInterval) {
			return ctx.Err()
		}
	}
}

// adoptionTimeout limits FinishAdoption.
const adoptionTimeout = 5 * time.Second

// FinishAdoption completes BeginAdoption, unless that is done. After an error the caller must call StartDiskMirrors.
func (p *Protector) FinishAdoption(ctx context.Context) error {
	if !p.isAdopting {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, adoptionTimeout)
	defer cancel()
	err := p.afterMirrorsStart(ctx, true)
	p.isAdopting = err != nil
	return err
}

// ImageDiscarder frees the space of the guest's discards, which QEMU drops while a disk is mirrored.
type ImageDiscarder interface {
	// Open makes Discard take effect, and Close ends that.
	Open(ctx context.Context) error
	Close()
	// Discard frees the allocated parts of a range, and passes each to before first.
	Discard(diskIndex int, off, length int64, before func(off, length int64) error) error
}

// discard frees a range of a disk. Like a write, each change must be in the activity log before it is made.
func (p *Protector) discard(disk int, off, length int64, before func(off, length int64) error) error {
	return p.config.Discarder.Discard(disk, off, length, func(off, length int64) error {
		if p.activity != nil {
			if err := (intentDevice{p.activity, disk}).Discard(off, length, false); err != nil {
				return err
			}
		}
		return before(off, length)
	})
}

// openDiscarder lets the guest's discards take effect. The guest is protected all the same if that fails.
func (p *Protector) openDiscarder(ctx context.Context) {
	if p.config.Discarder == nil {
		return
	}
	if err := p.config.Discarder.Open(ctx); err != nil {
		p.log.Warn("the guest's discards free no space", "error", err)
	}
}

// GiveUpPeer lets the guest's writes continue without waiting for a new link; see mirror.Replicator.GiveUpPeer.
func (p *Protector) GiveUpPeer() {
	if p.replicator != nil {
		p.replicator.GiveUpPeer()
	}
}

// Degrade marks the replica of the disks outdated between two links; see mirror.Replicator.Degrade.
func (p *Protector) Degrade(ctx context.Context) {
	if p.replicator != nil {
		p.replicator.Degrade(ctx)
	}
}

// CheckDisksInSync returns nil if the replica has every write that the guest has completed.
func (p *Protector) CheckDisksInSync(ctx context.Context) error {
	if p.MirrorState().Phase != mirror.InSync {
		return mirror.ErrNotInSync
	}
	return p.checkMirrors(ctx)
}

// VerifyDisks compares the guest's disks with the replica, which must be in sync; see
// mirror.Replicator.Verify. It does nothing for a guest without disks.
func (p *Protector) VerifyDisks(ctx context.Context, progress func(mirror.VerifyResult)) (mirror.VerifyResult, error) {
	if p.replicator == nil {
		return mirror.VerifyResult{}, nil
	}
	v, err := p.replicator.Verify(ctx, progress)
	if err != nil {
		return v, fmt.Errorf("compare the disks: %w", err)
	}
	return v, nil
}

// ResyncDifferences returns how many bytes the resync on the current link has sent, and the first
// ranges that differed.
func (p *Protector) ResyncDifferences() (sentBytes int64, differences []mirror.DiskRange) {
	if p.replicator == nil {
		return 0, nil
	}
	return p.replicator.State().Sent, p.replicator.ResyncedRanges()
}

const (
	// longPass is the duration of a pre-copy pass after which the disks' page cache is written back
	// again. In that time a guest can dirty enough page cache to lengthen a pause.
	longPass = 20 * time.Millisecond
	// writeBehindTimeout is how long a checkpoint waits for a slow disk before it pauses the guest
	// anyway.
	writeBehindTimeout = 5 * time.Second
)

// writeBehind writes back the dirty page cache of the guest's disks while the guest is still
// running. QEMU's "stop" command syncs the disks, so any dirty page cache lengthens the pause.
func (p *Protector) writeBehind(ctx context.Context) {
	if p.config.DiskFiles == nil || !p.writing.CompareAndSwap(false, true) {
		return
	}
	done := make(chan struct{})
	p.serving.Go(func() {
		defer close(done)
		defer p.writing.Store(false)
		for range 3 {
			began := time.Now()
			for _, path := range p.config.DiskFiles() {
				writeBackFile(path, unix.SYNC_FILE_RANGE_WRITE_AND_WAIT)
			}
			if time.Since(began) < longPass {
				return
			}
		}
	})
	ctx, cancel := context.WithTimeout(ctx, writeBehindTimeout)
	defer cancel()
	select {
	case <-done:
	case <-ctx.Done():
	}
}

// startWriteBack starts to write the disks' page cache back, so that a guest's flush keeps the drives of both
// hosts busy at once. It does not wait: a drive that hangs must hang QEMU, where that is detected.
func (p *Protector) startWriteBack() {
	if p.config.DiskFiles == nil || !p.startingWriteBack.CompareAndSwap(false, true) {
		return
	}
	p.serving.Go(func() {
		defer p.startingWriteBack.Store(false)
		for _, path := range p.config.DiskFiles() {
			writeBackFile(path, unix.SYNC_FILE_RANGE_WRITE)
		}
	})
}

// writeBackFile writes back a file's dirty page cache, which costs nothing for a clean file. It
// ignores errors, because QEMU's own sync still reports them.
func writeBackFile(path string, flags int) {
	file, err := os.Open(path)
	if err != nil {
		return
	}
	defer file.Close()
	_ = unix.SyncFileRange(int(file.Fd()), 0, 0, flags)
}
