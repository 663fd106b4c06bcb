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

// patience is how long a mark holds that nobody renews. Who has put it gives up after
// half of that: the clocks of the hosts that share a place may differ by the rest.
const patience = 3 * time.Hour

// ahead is how far the clock of another host may be before this one's. A mark of a later time is
// one that nobody could wait for.
const ahead = 24 * time.Hour

// process names this one.
var process = rand.Text()

// notice is a small file in work/, by which processes that share a place know of each
// other. It has no secrets and is not sealed.
type notice struct {
	Kind    noticeKind `json:"kind"`
	Host    string     `json:"host,omitempty"` // where nothing is secret
	Process string     `json:"process"`
	Writer  string     `json:"writer,omitempty"` // that of Options
	Owner
	Time  time.Time `json:"time"`            // when it was put or renewed
	Packs []string  `json:"packs,omitempty"` // of a doom
	After []string  `json:"after,omitempty"` // of a doom: writers that may rely on its packs; null: not looked for yet

	id string
}

type noticeKind string

const (
	writing noticeKind = "write" // a writer is at work
	pruning noticeKind = "prune"
	doom    noticeKind = "doom"   // nothing new may rely on these packs
	suspect noticeKind = "damage" // the same, for they are damaged; kept while they are needed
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

// reserveFile keeps room for notices, without which nothing could be removed from a
// place that is full.
const reserveFile = workDir + "reserve"

// reserve puts the reserve if it is not there and there is room.
func (r *Repository) reserve(ctx context.Context) error {
	_, err := r.place.Get(ctx, reserveFile, 0, 1)
	if errors.Is(err, ErrNotFound) {
		random := make([]byte, 256<<10) // or a file system that compresses would keep no room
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

// renew says again that a writer or a prune is at work. ErrOverdue if somebody has given
// it up, or may be about to.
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

// touch renews a mark that is not quite new.
func (r *Repository) touch(ctx context.Context, n *notice) error {
	if r.now().Sub(n.Time) < patience/20 {
		return nil
	}
	return r.renew(ctx, n)
}

// alive says whether the one who has put a mark may still be at work.
func (r *Repository) alive(n notice) bool {
	if r.options.Alone {
		return n.Process == r.process
	}
	age := r.now().Sub(n.Time)
	return !r.ended(n) && age < patience && age > -ahead
}

// ended says whether the one who has put a mark is known to be no more.
func (r *Repository) ended(n notice) bool {
	return n.Ended() || n.Writer != "" && n.Writer == r.options.Writer && n.Process != r.process
}

// notices reads what there is in work/. One that makes no sense is left out: who reads
// it too early sees none, for they are complete or absent.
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
