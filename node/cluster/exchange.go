package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/snapshot/wire"
	"vmctl/store"
	"vmctl/vm/host"
)

// PurposeRecords names the connections on which the nodes compare what they
// know of guests and witnesses.
const PurposeRecords = "records"

// exchangeEvery is how often the nodes compare without cause.
const exchangeEvery = 15 * time.Second

// exchangeRest is how long what follows at once waits for more: a guest that comes or goes
// changes several things, and each comparison costs both hosts milliseconds.
const exchangeRest = 50 * time.Millisecond

// Knowledge is everything one node tells the other: idempotent, in any order,
// as often as one likes.
type Knowledge struct {
	Guests    map[string]records.Guest   `msgpack:"guests"`
	Witnesses []Witness                  `msgpack:"witnesses"`
	Node      Info                       `msgpack:"node"`  // empty from an earlier version
	State     State                      `msgpack:"state"` // of the one who tells; empty from an earlier version
	Kept      map[string][]records.Kept  `msgpack:"kept"`  // there, by guest
	Backups   map[string]records.Backup  `msgpack:"backups,omitempty"`
	Settings  map[string]records.Setting `msgpack:"settings,omitempty"`
	// Versions has an entry for every guest record of the sender, and Guests then holds only
	// those that the receiver lacks. An earlier release sends no Versions, and all records.
	Versions map[string]records.Version `msgpack:"versions,omitempty"`
	// More is set if the receiver lacks more records than fit into one message.
	More bool `msgpack:"more,omitempty"`
}

// Info is what a node says of itself. Older agents say nothing: then Memory
// is 0.
type Info struct {
	CPUs        int       `msgpack:"cpus"`
	Memory      int64     `msgpack:"memory"`          // bytes that guests may take
	Files       int64     `msgpack:"files,omitempty"` // size of the tmpfs that guests' memory is in
	Maintenance bool      `msgpack:"maintenance"`
	Addr        string    `msgpack:"addr,omitempty"`      // at which the peer reaches it
	Room        int64     `msgpack:"room,omitempty"`      // bytes that are free for guests' disks, and promised to none
	Short       int64     `msgpack:"short,omitempty"`     // how many more are promised to guests on their way than there are
	Grows       bool      `msgpack:"grows,omitempty"`     // it can make a replica's disks larger
	Ledgers     bool      `msgpack:"ledgers,omitempty"`   // it keeps a ledger for each replica
	Moves       bool      `msgpack:"moves,omitempty"`     // it gives a guest that was moved there the protection back that its user wants
	Snapshots   bool      `msgpack:"snapshots,omitempty"` // it keeps copies of the other node's
	Holds       bool      `msgpack:"holds,omitempty"`     // it can hold what a guest sends
	Buckets     bool      `msgpack:"buckets,omitempty"`   // it uses the session token and the CA of a bucket
	Lists       bool      `msgpack:"lists,omitempty"`     // it lists its guests for the peer without asking back
	Words       []string  `msgpack:"words,omitempty"`     // those of a guest's spec that it knows beyond the last release's
	QEMU        host.QEMU `msgpack:"qemu,omitempty"`      // what it has for guests
	Alarm       string    `msgpack:"alarm"`               // that keeps guests from being moved there
	Running     []string  `msgpack:"running"`             // UUIDs of the guests that run there
	// Standbys are of the guests it has a replica of, by UUID.
	Standbys map[string]records.Standby `msgpack:"standbys,omitempty"`
	// Lacks is what the node lacks to run those guests, where it lacks something.
	Lacks map[string]string `msgpack:"lacks,omitempty"`
	// Leading are its bridges that lead to more than guests.
	Leading []string `msgpack:"leading,omitempty"`
	// Fallbacks are what those replicas could go back to.
	Fallbacks map[string]records.Fallback `msgpack:"fallbacks,omitempty"`
}

// Exchange keeps both nodes' guest records alike.
type Exchange struct {
	// Set before the first comparison.
	Changed func(id string, record records.Guest)     // takes what the peer wrote of a guest
	Self    func() Info                               // of this node
	Tell    func() (State, map[string][]records.Kept) // of this node
	Heard   func(State, map[string][]records.Kept)    // of the peer

	db      *store.DB
	members *Members
	log     *slog.Logger
	kick    chan struct{} // capacity 1: compare soon

	// learning is held while something is learned, and while this node leaves its
	// cluster: who has left learns nothing from a comparison under way.
	learning sync.Mutex

	mu      sync.Mutex
	settled map[string]time.Time       // when both nodes were seen to know of a removal
	theirs  Info                       // the peer's last word about itself
	held    map[string]records.Version // of the guest records that the peer had in the last comparison; replaced, never changed
	number  uint64                     // of that word
}

// NewExchange compares nothing before it runs.
func NewExchange(db *store.DB, members *Members, log *slog.Logger) *Exchange {
	return &Exchange{db: db, members: members, log: log, kick: make(chan struct{}, 1), settled: map[string]time.Time{}}
}

// Said is the peer's last word about itself, and its number; 0: none yet.
func (x *Exchange) Said() (Info, uint64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.theirs, x.number
}

// Hold keeps this node from learning anything until release is called.
func (x *Exchange) Hold() (release func()) {
	x.learning.Lock()
	return x.learning.Unlock
}

// Soon has the records compared soon; it never waits.
func (x *Exchange) Soon() {
	select {
	case x.kick <- struct{}{}:
	default:
	}
}

// Run compares when kicked and now and then, until ctx ends.
func (x *Exchange) Run(ctx context.Context) {
	ticker := time.NewTicker(exchangeEvery)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		case <-x.kick:
		}
		if _, ok := x.members.Peer(); !ok {
			continue
		}
		if err := x.Now(ctx); err != nil {
			x.log.Debug("cannot exchange the list of guests with the peer", "error", err)
		}
		task.Pause(ctx, exchangeRest)
	}
}

// Now compares once and returns when both nodes know what the other knew.
func (x *Exchange) Now(ctx context.Context) error {
	x.Hold()() // a node that joins tells nothing before it has forgotten its settings
	for range maxRounds {
		if done, err := x.round(ctx); done || err != nil {
			return err
		}
	}
	return fmt.Errorf("the guest records of the nodes still differ after %d rounds", maxRounds)
}

// maxRounds bounds the messages of one comparison.
const maxRounds = 256

// round sends one message and reads the answer. done is false if either node lacks records.
func (x *Exchange) round(ctx context.Context) (done bool, err error) {
	all, err := x.collect()
	if err != nil {
		return false, err
	}
	x.mu.Lock()
	held := x.held
	x.mu.Unlock()
	ours, err := all.delta(held)
	if err != nil {
		return false, err
	}
	conn, err := x.members.Dial(ctx, PurposeRecords, "", wire.Options{ReadTimeout: 10 * time.Second, WriteTimeout: 10 * time.Second})
	if err != nil {
		return false, err
	}
	defer conn.Close()
	var theirs Knowledge
	if err := transport.Ask(conn, ours, &theirs); err != nil {
		return false, err
	}
	if err := x.Learn(theirs); err != nil {
		return false, err
	}
	x.moved(theirs, conn)
	return !theirs.More && !ours.owes(theirs.versions()), x.bury(ours, theirs)
}

// Serve answers the peer's comparison.
func (x *Exchange) Serve(_ context.Context, conn *wire.Conn, _ wire.Hello) {
	var theirs, ours Knowledge
	err := transport.Answer(conn, &theirs, func() (any, error) {
		// Learned first: what both made at once is then seen by both.
		if err := x.Learn(theirs); err != nil {
			return nil, err
		}
		x.moved(theirs, conn)
		all, err := x.collect()
		if err == nil {
			ours, err = all.delta(theirs.versions())
		}
		return ours, err
	})
	if err == nil {
		err = x.bury(ours, theirs)
	}
	if err != nil {
		x.log.Debug("cannot exchange the list of guests with the peer", "error", err)
	}
}

// moved keeps where the peer is reached, which may change with its configuration.
func (x *Exchange) moved(theirs Knowledge, conn *wire.Conn) {
	if err := x.members.Moved(theirs.State.Node, theirs.Node.Addr, conn.Remote()); err != nil {
		x.log.Warn("the peer's address is not stored", "error", err)
	}
}

func (x *Exchange) collect() (Knowledge, error) {
	record, _ := x.members.Current()
	k := Knowledge{Guests: map[string]records.Guest{}, Backups: map[string]records.Backup{}, Settings: map[string]records.Setting{}, Witnesses: record.Witnesses, Node: x.Self()}
	k.State, k.Kept = x.Tell()
	err := x.db.View(func(tx *store.Tx) error {
		for row, err := range records.Guests.Prefix(tx, "") {
			if err != nil {
				return err
			}
			k.Guests[row.Key] = row.Value
		}
		for row, err := range records.PairSettings.Prefix(tx, "") {
			if err != nil {
				return err
			}
			k.Settings[row.Key] = row.Value
		}
		for row, err := range records.Backups.Prefix(tx, "") {
			if err != nil {
				return err
			}
			k.Backups[row.Key] = row.Value
		}
		return nil
	})
	return k, err
}

// Learn takes over what the other node knows better.
func (x *Exchange) Learn(theirs Knowledge) error {
	x.learning.Lock()
	defer x.learning.Unlock()
	if x.members.Identity() == nil {
		return errors.New("this node has left the cluster")
	}
	if err := x.members.AddWitnesses(theirs.Witnesses); err != nil {
		return err
	}
	if other, ok := x.members.Peer(); ok && other.Name == theirs.State.Node {
		x.Heard(theirs.State, theirs.Kept)
	}
	news := map[string]records.Guest{}
	err := x.db.Amend(func(tx *store.Tx) error {
		for id, record := range theirs.Guests {
			row, err := records.Guests.Get(tx, id)
			known := err == nil
			if known && !record.NewerThan(row.Value) || !known && record.Removed {
				continue
			}
			if _, err := records.Guests.Put(tx, id, record); err != nil {
				return err
			}
			news[id] = record
		}
		for key, setting := range theirs.Settings {
			if row, err := records.PairSettings.Get(tx, key); err == nil && !setting.Changed.After(row.Value.Changed) {
				continue
			}
			if _, err := records.PairSettings.Put(tx, key, setting); err != nil {
				return err
			}
		}
		for key, record := range theirs.Backups {
			row, err := records.Backups.Get(tx, key)
			if err == nil && !record.NewerThan(row.Value) {
				continue
			}
			if _, err := records.Backups.Put(tx, key, record); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	for id, record := range news {
		x.Changed(id, record)
	}
	x.mu.Lock()
	x.theirs, x.held, x.number = theirs.Node, theirs.versions(), x.number+1
	x.mu.Unlock()
	return nil
}

// buryAfter is how long the record of a removed guest is kept although both
// nodes know: a comparison that began before the removal may still be under
// way, and would bring the guest back.
const buryAfter = 10 * time.Minute

// bury drops the records of removed guests that the other node has dropped, or
// knows to be removed, some time after that was seen.
func (x *Exchange) bury(ours, theirs Knowledge) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	var gone []string
	held := theirs.versions()
	for id, record := range ours.versions() {
		other, known := held[id]
		if !record.Removed || known && !other.Removed {
			delete(x.settled, id) // it may have been made again
			continue
		}
		since, seen := x.settled[id]
		switch {
		case !seen:
			x.settled[id] = time.Now()
		case time.Since(since) > buryAfter:
			gone = append(gone, id)
			delete(x.settled, id)
		}
	}
	if len(gone) == 0 {
		return nil
	}
	return x.db.Update(func(tx *store.Tx) error {
		for _, id := range gone {
			if err := records.Guests.Remove(tx, id); err != nil {
				return err
			}
		}
		return nil
	})
}
