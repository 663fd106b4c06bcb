package events

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/store"
	"vmctl/vm/redact"
)

// Alarms holds the conditions that last; each is recorded when it begins and
// when it ends, and told to the targets of notifications both times. They are
// stored: an alarm that ends while no agent runs has an end all the same.
type Alarms struct {
	journal *Journal

	mu      sync.Mutex
	raised  map[[2]string]api.Alarm // by kind and guest
	carried map[[2]string]bool      // raised by an earlier agent and not by this one yet
}

var alarmTable = store.NewTable[alarmRecord]("alarms")

// alarmRecord is a raised alarm in the store.
type alarmRecord struct {
	Kind  string    `msgpack:"kind"`
	Guest string    `msgpack:"guest"`
	Text  string    `msgpack:"text"`
	Since time.Time `msgpack:"since"`
}

func (r alarmRecord) key() string { return r.Kind + "/" + r.Guest }

func NewAlarms(j *Journal) *Alarms {
	return &Alarms{journal: j, raised: map[[2]string]api.Alarm{}, carried: map[[2]string]bool{}}
}

// Load takes over the alarms that an earlier agent left raised.
func (a *Alarms) Load() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.journal.db.View(func(tx *store.Tx) error {
		for row, err := range alarmTable.Prefix(tx, "") {
			if err != nil {
				return fmt.Errorf("load the alarms: %w", err)
			}
			r := row.Value
			key := [2]string{r.Kind, r.Guest}
			a.raised[key] = api.Alarm{Kind: r.Kind, VM: r.Guest, Text: r.Text, Since: api.Time{Time: r.Since}}
			a.carried[key] = true
		}
		return nil
	})
}

// carryFor is how long an alarm of an earlier agent stands unless this one
// raises it again: longer than it takes to find that a voter is silent.
const carryFor = 30 * time.Second

// lookEvery is how often the lease core is asked whether such an alarm is over.
const lookEvery = 250 * time.Millisecond

// Expire ends the alarms of an earlier agent that this one did not raise again: whatever
// they were about ended meanwhile. That is known as soon as the lease core says the
// opposite, and of the others after a while. name gives a guest's name.
func (a *Alarms) Expire(ctx context.Context, core func(context.Context) (ha.Status, error), name func(ha.GuestID) string) {
	ticker := time.NewTicker(lookEvery)
	defer ticker.Stop()
	for end := time.Now().Add(carryFor); time.Now().Before(end) && a.carries(); {
		if status, err := core(ctx); err == nil {
			a.refute(status, name)
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for key := range a.carried {
		a.end(key)
	}
}

func (a *Alarms) carries() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.carried) > 0
}

// refute ends what an earlier agent raised and this one's lease core knows to be over. The
// core itself ends only what it has raised.
func (a *Alarms) refute(core ha.Status, name func(ha.GuestID) string) {
	var over [][2]string
	add := func(kind ha.AlarmKind, guest string, is bool) {
		if is {
			over = append(over, [2]string{string(kind), guest})
		}
	}
	add(ha.AlarmWitness, "", core.WitnessHeard != 0)
	for _, g := range core.Guests {
		mine, guest := g.Owner == core.Self, name(g.Guest)
		add(ha.AlarmNotTaken, guest, mine || core.PeerHeard != 0)
		add(ha.AlarmUnprotected, guest, !mine || !g.Outdated)
		for _, lease := range []ha.AlarmKind{ha.AlarmLeaseLow, ha.AlarmLeaseOut} {
			add(lease, guest, !mine || g.Deadline > core.Now)
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, key := range over {
		if a.carried[key] {
			a.end(key)
		}
	}
}

// Set raises or clears an alarm. guest is a name, or empty for the node's own.
// The text of one that stands is renewed. Advice is told with its beginning alone: it
// would mislead who reads of its end.
func (a *Alarms) Set(kind, guest string, on bool, text string, advice ...string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if on { // watchers clear the alarms of every guest each second
		text = redact.Text(named(guest, text))
	}
	key := [2]string{kind, guest}
	standing, raised := a.raised[key]
	switch {
	case raised && !on:
		a.end(key)
	case raised:
		standing.Text = text
		a.raised[key] = standing
		delete(a.carried, key) // who is to be told of it has been, or will be
	case on:
		begun := api.Alarm{Kind: kind, VM: guest, Text: text, Since: api.Time{Time: time.Now()}}
		a.raised[key] = begun
		a.journal.add(entry{
			Event: eventRecord{Time: begun.Since.Time, Kind: kind, Guest: guest, Severity: Alarm, Message: strings.Join(append([]string{text}, advice...), ". "), State: On},
			alarm: alarmRecord{Kind: kind, Guest: guest, Text: text, Since: begun.Since.Time},
		})
	}
}

// overSuffix makes an alarm's kind that of the event of its end.
const overSuffix = "-over"

// end clears a raised alarm. The lock must be held.
func (a *Alarms) end(key [2]string) {
	was := a.raised[key]
	delete(a.raised, key)
	delete(a.carried, key)
	text := fmt.Sprintf("alarm over: %s (since %s)", was.Text, was.Since.Format(time.TimeOnly))
	a.journal.add(entry{
		Event: eventRecord{Time: time.Now(), Kind: was.Kind + overSuffix, Guest: was.VM, Severity: Info, Message: text, State: Off},
		alarm: alarmRecord{Kind: was.Kind, Guest: was.VM},
	})
}

// Forget ends all alarms of a guest that is no more.
func (a *Alarms) Forget(guest string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for key := range a.raised {
		if key[1] == guest {
			a.end(key)
		}
	}
}

// ofCore are the kinds that the lease core raises and ends, but for the one about the
// peer, which goes through pair.Peer.
var ofCore = []ha.AlarmKind{ha.AlarmWitness, ha.AlarmMode, ha.AlarmUnprotected, ha.AlarmLeaseLow, ha.AlarmLeaseOut,
	ha.AlarmStorage, ha.AlarmClock, ha.AlarmPromise, ha.AlarmFence, ha.AlarmNotTaken}

// Lapse ends what a lease core raised that is no more: the next one raises what still
// is, and could not end the rest, of which it does not know.
func (a *Alarms) Lapse() {
	a.mu.Lock()
	defer a.mu.Unlock()
	for key := range a.raised {
		if slices.Contains(ofCore, ha.AlarmKind(key[0])) {
			a.end(key)
		}
	}
}

func (a *Alarms) List() []api.Alarm {
	a.mu.Lock()
	defer a.mu.Unlock()
	list := make([]api.Alarm, 0, len(a.raised))
	for _, alarm := range a.raised {
		list = append(list, alarm)
	}
	slices.SortFunc(list, func(x, y api.Alarm) int { return strings.Compare(x.Kind+x.VM, y.Kind+y.VM) })
	return list
}

// hinders are the alarms of a node that keep guests from being moved to it or
// from it by themselves.
var hinders = []ha.AlarmKind{ha.AlarmPeer, ha.AlarmWitness, ha.AlarmMode, ha.AlarmStorage, ha.AlarmClock}

// Alarms of guests that say nothing about whether one can be moved: those of backups begin so.
const (
	ofBackups = "backup-"
	ofMemory  = "guest-memory"
)

// Standing gives one alarm of the node that hinders, and one of each guest.
func (a *Alarms) Standing() (node string, guests map[string]string) {
	guests = map[string]string{}
	for _, alarm := range a.List() {
		switch {
		case strings.HasPrefix(alarm.Kind, ofBackups), alarm.Kind == ofMemory:
		case alarm.VM != "":
			guests[alarm.VM] = alarm.Text
		case slices.Contains(hinders, ha.AlarmKind(alarm.Kind)):
			node = alarm.Text
		}
	}
	return node, guests
}

// store makes one change of an alarm durable, with the event that says so.
func (r alarmRecord) store(tx *store.Tx, state State) error {
	if state == On {
		_, err := alarmTable.Put(tx, r.key(), r)
		return err
	}
	return alarmTable.Remove(tx, r.key())
}
