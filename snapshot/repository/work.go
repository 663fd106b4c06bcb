package repository

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"
)

// lockTimeout is how long a lock stays valid without a refresh. Its holder gives up after half that
// time; the other half allows for clock skew between the hosts that share a backend.
const patience = 3 * time.Hour

// maxFutureSkew is how far ahead of this host's clock a lock's time may be. A lock that is dated
// later is stale, because nobody could wait for it to expire.
const ahead = 24 * time.Hour

// processToken identifies this process in notices.
var process = rand.Text()

// notice is a small file in work/ through which the processes that share a backend coordinate: a
// lock, or a list of packs not to rely on. A notice holds no secrets and is not encrypted.
type notice struct {
	Kind    noticeKind `json:"kind"`
	Host    string     `json:"host,omitempty"` // only in unencrypted repositories
	Process string     `json:"process"`
	Writer  string     `json:"writer,omitempty"` // Options.Writer
	Owner
	Time  time.Time `json:"time"`            // of the last write or refresh
	Packs []string  `json:"packs,omitempty"` // condemned or damaged packs
	After []string  `json:"after,omitempty"` // writers that may rely on the condemned packs; empty until listed

	id string
}

type noticeKind string

const (
	writing noticeKind = "write" // a writer's lock
	pruning noticeKind = "prune"
	doom    noticeKind = "doom"   // nothing new may rely on these packs
	suspect noticeKind = "damage" // likewise, because of damage; stays while the packs exist
)

const mostNotice = 64 << 20

func (r *Repository) putNotice(ctx context.Context, n *notice) error {
	if n.id == "" {
		n.id = newID()
	}
	if !r.Sealed() {
		n.Host, _ = os.Hostname()
	}
	n.Owner = Self()
	n.Process, n.Writer, n.Time = r.process, r.options.Writer, r.now().UTC()
	return r.putRaw(ctx, *n)
}

func (r *Repository) putRaw(ctx context.Context, n notice) error {
	data, err := json.Marshal(n)
	if err != nil {
		return err
	}
	err = r.place.Put(ctx, workDir+n.id, data)
	if errors.Is(err, ErrFull) {
		if err := r.place.Remove(ctx, reserveFile); err != nil {
			return err
		}
		err = r.place.Put(ctx, workDir+n.id, data)
	}
	return err
}

// reserveFile reserves space for notices, without which nothing could be removed from a full
// backend.
const reserveFile = workDir + "reserve"

// ensureReserve creates the reserve file if it is missing and there is space.
func (r *Repository) reserve(ctx context.Context) error {
	_, err := r.place.Get(ctx, reserveFile, 0, 1)
	if errors.Is(err, ErrNotFound) {
		random := make([]byte, 256<<10) // zeroes would reserve nothing on a compressing file system
		_, _ = rand.Read(random)        // never fails
		err = r.place.Put(ctx, reserveFile, random)
	}
	if errors.Is(err, ErrFull) {
		return nil
	}
	return err
}

func (r *Repository) removeNotice(ctx context.Context, id string) error {
	return r.place.Remove(ctx, workDir+id)
}

// refreshLock renews the lock of a writer or a prune. It returns ErrLockExpired if another process
// has removed the lock or may be about to.
func (r *Repository) renew(ctx context.Context, n *notice) error {
	_, err := r.place.Get(ctx, workDir+n.id, 0, 1)
	if errors.Is(err, ErrNotFound) || err == nil && r.now().Sub(n.Time) > patience/2 {
		return fmt.Errorf("%w: it was silent since %s, and what it relies on may be gone; begin again", ErrOverdue, n.Time.Format(time.RFC3339))
	}
	if err != nil {
		return err
	}
	return r.putNotice(ctx, n)
}

// refreshLockIfDue refreshes a lock unless it was written recently.
func (r *Repository) touch(ctx context.Context, n *notice) error {
	if r.now().Sub(n.Time) < patience/20 {
		return nil
	}
	return r.renew(ctx, n)
}

// isLive reports whether a lock's holder may still be active.
func (r *Repository) alive(n notice) bool {
	if r.options.Alone {
		return n.Process == r.process
	}
	age := r.now().Sub(n.Time)
	return !r.ended(n) && age < patience && age > -ahead
}

// holderExited reports whether a lock's holder is known to have exited.
func (r *Repository) ended(n notice) bool {
	return n.Ended() || n.Writer != "" && n.Writer == r.options.Writer && n.Process != r.process
}

// notices reads the notices in work/. Malformed files are skipped: notices are written atomically,
// so a malformed file is never a notice in progress.
func (r *Repository) notices(ctx context.Context) (found []notice, err error) {
	var names []string
	if err := r.place.List(ctx, workDir, func(name string, _ int64) error {
		if goodID(strings.TrimPrefix(name, workDir)) {
			names = append(names, name)
		}
		return nil
	}); err != nil {
		return nil, err
	}
	for _, name := range names {
		data, err := r.place.Get(ctx, name, 0, mostNotice)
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
