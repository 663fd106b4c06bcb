package repository

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"
)

// lockTimeout is how long a lock file stays valid without a refresh. A process that has not
// refreshed its lock for half that time aborts its work. The other half allows for clock skew
// between the hosts that share a backend.
const lockTimeout = 3 * time.Hour

// maxFutureSkew is how far ahead of this host's clock a lock's time may be. A lock that is dated
// further ahead is treated as stale, because it would take too long to expire.
const maxFutureSkew = 24 * time.Hour

// processToken identifies this process in its lock files and other notices.
var processToken = rand.Text()

// notice is a small file in work/ through which the processes that share a backend coordinate: a
// lock, or a list of packs that new snapshots must not use. A notice holds no secrets and is not
// encrypted.
type notice struct {
	Kind    noticeKind `json:"kind"`
	Host    string     `json:"host,omitempty"` // only in unencrypted repositories
	Process string     `json:"process"`
	Writer  string     `json:"writer,omitempty"` // Options.LockOwnerID
	ProcessID
	Time  time.Time `json:"time"`            // time of the last write or refresh
	Packs []string  `json:"packs,omitempty"` // packs that a prune is about to delete, or that are damaged
	// After holds the lock IDs of the snapshot writers that were running when a prune marked Packs
	// for deletion, and that may still use them. It is empty until the prune has listed the locks.
	After []string `json:"after,omitempty"`

	id string
}

type noticeKind string

const (
	noticeWriteLock noticeKind = "write" // the lock of a running SnapshotWriter
	noticePruneLock noticeKind = "prune"
	noticeCondemned noticeKind = "doom"   // a prune is about to delete these packs; new snapshots must not use them
	noticeDamaged   noticeKind = "damage" // these packs are damaged, so new snapshots must not use them; kept until the packs are deleted

	noticeHeaderLock noticeKind = "header" // the header is being rewritten
)

const maxNoticeSize = 64 << 20

func (r *Repository) putNotice(ctx context.Context, n *notice) error {
	if n.id == "" {
		n.id = newID()
	}
	if !r.IsEncrypted() {
		n.Host, _ = os.Hostname()
	}
	n.ProcessID = currentProcess()
	n.Process, n.Writer, n.Time = r.process, r.options.LockOwnerID, r.now().UTC()
	return r.writeNotice(ctx, *n)
}

func (r *Repository) writeNotice(ctx context.Context, n notice) error {
	data, err := json.Marshal(n)
	if err != nil {
		return err
	}
	err = r.backend.Put(ctx, workDir+n.id, data)
	if errors.Is(err, ErrFull) {
		if err := r.backend.Remove(ctx, reserveFile); err != nil {
			return err
		}
		err = r.backend.Put(ctx, workDir+n.id, data)
	}
	return err
}

// reserveFile is a placeholder that is deleted when the backend is full, to make room for a lock
// file. A prune must write a lock file before it can free any space.
const reserveFile = workDir + "reserve"

// ensureReserve creates the placeholder reserveFile if it is missing and the backend has room for
// it.
func (r *Repository) ensureReserve(ctx context.Context) error {
	_, err := r.backend.Get(ctx, reserveFile, 0, 1)
	if errors.Is(err, ErrNotFound) {
		random := make([]byte, 256<<10) // zeroes would reserve nothing on a compressing file system
		_, _ = rand.Read(random)        // never fails
		err = r.backend.Put(ctx, reserveFile, random)
	}
	if errors.Is(err, ErrFull) {
		return nil
	}
	return err
}

func (r *Repository) removeNotice(ctx context.Context, id string) error {
	return r.backend.Remove(ctx, workDir+id)
}

// refreshLock renews the lock file of a SnapshotWriter or a prune. It returns ErrLockExpired if the
// lock file is gone, or is so old that another process may be about to remove it as stale.
func (r *Repository) refreshLock(ctx context.Context, n *notice) error {
	_, err := r.backend.Get(ctx, workDir+n.id, 0, 1)
	if errors.Is(err, ErrNotFound) || err == nil && r.now().Sub(n.Time) > lockTimeout/2 {
		return fmt.Errorf("%w: it was last refreshed at %s, and data may have been pruned since; start again", ErrLockExpired, n.Time.Format(time.RFC3339))
	}
	if err != nil {
		return err
	}
	return r.putNotice(ctx, n)
}

// checkLockHeld returns ErrLockExpired if a prune has removed a lock as stale. It needs no clock.
func (r *Repository) checkLockHeld(ctx context.Context, n notice) error {
	_, err := r.backend.Get(ctx, workDir+n.id, 0, 1)
	if errors.Is(err, ErrNotFound) {
		return fmt.Errorf("%w according to a host whose clock differs by hours; correct the clocks and start again", ErrLockExpired)
	}
	return err
}

// discardPacks deletes the packs of a writer or prune that has failed. If its lock is gone, others may
// have adopted them, and they are left to the next prune.
func (r *Repository) discardPacks(ctx context.Context, p *packer, lock notice) error {
	if p.waitForUploads(); len(p.attemptedPacks()) == 0 {
		return nil
	}
	if err := r.checkLockHeld(ctx, lock); err != nil {
		return err
	}
	return p.removePacks(ctx)
}

// refreshLockIfDue refreshes a lock unless it was written recently. After the clock was set back, others would take it for stale.
func (r *Repository) refreshLockIfDue(ctx context.Context, n *notice) error {
	if r.now().Sub(n.Time).Abs() < lockTimeout/20 {
		return nil
	}
	return r.refreshLock(ctx, n)
}

// isLive reports whether a lock's holder may still be active.
func (r *Repository) isLive(n notice) bool {
	if r.options.Exclusive {
		return n.Process == r.process
	}
	age := r.now().Sub(n.Time)
	return !r.holderExited(n) && age < lockTimeout && age > -maxFutureSkew
}

// mayBeHeld is like isLive, but ignores the lock's age, which depends on the hosts' clocks.
func (r *Repository) mayBeHeld(n notice) bool {
	return !r.holderExited(n) && (!r.options.Exclusive || r.isLive(n))
}

// holderExited reports whether a lock's holder is known to have exited.
func (r *Repository) holderExited(n notice) bool {
	return n.HasExited() || n.Writer != "" && n.Writer == r.options.LockOwnerID && n.Process != r.process
}

// notices reads the lock files and pack lists in work/. A malformed file is skipped. It cannot be a
// half-written lock, because these files are written atomically.
func (r *Repository) notices(ctx context.Context) (found []notice, err error) {
	var names []string
	if err := r.backend.List(ctx, workDir, func(name string, _ int64) error {
		if isValidID(strings.TrimPrefix(name, workDir)) {
			names = append(names, name)
		}
		return nil
	}); err != nil {
		return nil, err
	}
	for _, name := range names {
		data, err := r.backend.Get(ctx, name, 0, maxNoticeSize)
		if errors.Is(err, ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, err
		}
		n := notice{}
		if json.Unmarshal(data, &n) == nil {
			n.id = strings.TrimPrefix(name, workDir)
			found = append(found, n)
		}
	}
	return found, nil
}

// ProcessID identifies the process that wrote a lock file, even if its PID is reused. Other
// processes on the same host can therefore detect its death immediately.
type ProcessID struct {
	Numbers string `json:"numbers,omitempty"` // boot ID and PID namespace in which PID is valid
	PID     int    `json:"pid,omitempty"`
	Start   string `json:"start,omitempty"` // start time, to detect PID reuse
}

// currentProcess returns the identity of this process, or the zero value if /proc does not provide
// it.
var currentProcess = sync.OnceValue(func() ProcessID {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	space, second := os.Readlink("/proc/self/ns/pid")
	start := processStartTime(os.Getpid())
	if err != nil || second != nil || start == "" {
		return ProcessID{}
	}
	return ProcessID{strings.TrimSpace(string(boot)) + " " + space, os.Getpid(), start}
})

// processStartTime returns the starttime field of /proc/PID/stat, or "" if there is no such
// process.
func processStartTime(pid int) string {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return ""
	}
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	const start = 22 - 3 // starttime is field 22, and fields begins at field 3
	if len(fields) <= start {
		return ""
	}
	return fields[start]
}

// HasExited reports whether the process is known to have exited. It is false for a process of
// another host, boot or PID namespace.
func (o ProcessID) HasExited() bool {
	return o.Numbers != "" && o.Numbers == currentProcess().Numbers && processStartTime(o.PID) != o.Start
}
