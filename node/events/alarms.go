package events

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/node/model"
	"vmctl/store"
	"vmctl/vm/redact"
	"vmctl/vm/wait"
)

// Alarms tracks the active alarms. Raising and clearing an alarm each record an event and notify
// the targets. Active alarms are persistent, so an alarm whose cause disappears while no agent runs
// is still cleared with an event.
type Alarms struct {
	journal *Journal

	mu        sync.Mutex
	raised    map[[2]string]model.Alarm // keyed by kind and guest
	inherited map[[2]string]bool        // alarms from before the agent's restart that this process has not raised again yet
}

var alarmTable = store.NewTable[alarmRecord]("alarms")

// alarmRecord is the stored form of an active alarm.
type alarmRecord struct {
	Kind  string    `msgpack:"kind"`
	Guest string    `msgpack:"guest"`
	Text  string    `msgpack:"text"`
	Since time.Time `msgpack:"since"`
}

func (r alarmRecord) key() string { return r.Kind + "/" + r.Guest }

// NewAlarms returns the alarms of a journal. Call Load to read the stored ones.
func NewAlarms(j *Journal) *Alarms {
	return &Alarms{journal: j, raised: map[[2]string]model.Alarm{}, inherited: map[[2]string]bool{}}
}

// Load restores the alarms that a previous agent left active.
func (a *Alarms) Load() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.journal.db.View(func(tx *store.Tx) error {
		for row, err := range alarmTable.ScanPrefix(tx, "") {
			if err != nil {
				return fmt.Errorf("load the alarms: %w", err)
			}
			r := row.Value
			key := [2]string{r.Kind, r.Guest}
			a.raised[key] = model.Alarm{Kind: r.Kind, VM: r.Guest, Text: r.Text, Since: model.Time{Time: r.Since}}
			a.inherited[key] = true
		}
		return nil
	})
}

// inheritedAlarmTimeout is how long an alarm from before the agent's restart stays active unless it
// is raised again. It exceeds the time needed to detect an unreachable node or witness.
const inheritedAlarmTimeout = 30 * time.Second

// inheritedPollInterval is how often the lease state is polled to see whether an alarm that a
// previous agent left active is resolved.
const inheritedPollInterval = 250 * time.Millisecond

// ClearStaleAfterAgentRestart clears the alarms that a previous agent left active and that this agent
// does not raise again, since their cause has disappeared. An alarm is cleared as soon as the lease
// state shows that it is resolved, and otherwise after inheritedAlarmTimeout.
func (a *Alarms) ClearStaleAfterAgentRestart(
	ctx context.Context, leaseStatus func(context.Context) (ha.LeaseCoreStatus, error), guestName func(ha.GuestID) string,
) {
	for end := time.Now().Add(inheritedAlarmTimeout); time.Now().Before(end) && a.hasInherited(); {
		if status, err := leaseStatus(ctx); err == nil {
			a.clearResolved(status, guestName)
		}
		if !wait.Sleep(ctx, inheritedPollInterval) {
			return
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for key := range a.inherited {
		a.clearLocked(key)
	}
}

func (a *Alarms) hasInherited() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.inherited) > 0
}

// clearResolved clears the alarms from before the agent's restart whose cause is gone according to
// status. The lease state machine cannot clear them, because it knows only the alarms that it has
// raised since the restart.
func (a *Alarms) clearResolved(status ha.LeaseCoreStatus, name func(ha.GuestID) string) {
	var resolved [][2]string
	add := func(kind ha.AlarmKind, guest string, isResolved bool) {
		if isResolved {
			resolved = append(resolved, [2]string{string(kind), guest})
		}
	}
	add(ha.AlarmWitnessLost, "", status.WitnessLastSeen != 0)
	for _, g := range status.Guests {
		mine, guest := g.Owner == status.Self, name(g.Guest)
		add(ha.AlarmNotTakenOver, guest, mine || status.PeerLastSeen != 0)
		add(ha.AlarmUnprotected, guest, !mine || !g.Outdated)
		for _, lease := range []ha.AlarmKind{ha.AlarmLeaseExpiring, ha.AlarmLeaseExpired} {
			add(lease, guest, !mine || g.Deadline > status.Now)
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, key := range resolved {
		if a.inherited[key] {
			a.clearLocked(key)
		}
	}
}

// RaiseOrClear raises or clears an alarm. guest is a guest name, or empty for a node alarm. Raising
// an active alarm updates its text. advice appears only in the event that raises the alarm, because
// it would be misleading in the event that clears it.
func (a *Alarms) RaiseOrClear(kind, guest string, raise bool, text string, advice ...string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.setLocked(kind, guest, raise, text, advice...)
}

func (a *Alarms) setLocked(kind, guest string, raise bool, text string, advice ...string) {
	if raise { // redact only when raising: it is costly, and callers clear alarms for every guest each second
		text = redact.Text(replaceUUIDs(guest, text))
	}
	key := [2]string{kind, guest}
	active, raised := a.raised[key]
	switch {
	case raised && !raise:
		a.clearLocked(key)
	case raised:
		active.Text = text
		a.raised[key] = active
		delete(a.inherited, key) // the alarm still applies; it needs no new event, because one was recorded when it was first raised
	case raise:
		alarm := model.Alarm{Kind: kind, VM: guest, Text: text, Since: model.Time{Time: time.Now()}}
		a.raised[key] = alarm
		a.journal.add(entry{
			Event: eventRecord{
				Time: alarm.Since.Time, Kind: kind, Guest: guest, Severity: Alarm,
				Message: strings.Join(append([]string{text}, advice...), ". "), State: AlarmOn,
			},
			alarm: alarmRecord{Kind: kind, Guest: guest, Text: text, Since: alarm.Since.Time},
		})
	}
}

// clearedSuffix is appended to an alarm's kind to form the kind of the event that clears it.
const clearedSuffix = "-over"

// clearLocked clears an active alarm. The caller must hold a.mu.
func (a *Alarms) clearLocked(key [2]string) {
	alarm := a.raised[key]
	delete(a.raised, key)
	delete(a.inherited, key)
	text := fmt.Sprintf("alarm over: %s (since %s)", alarm.Text, alarm.Since.Format(time.TimeOnly))
	a.journal.add(entry{
		Event: eventRecord{Time: time.Now(), Kind: alarm.Kind + clearedSuffix, Guest: alarm.VM, Severity: Info, Message: text, State: AlarmOff},
		alarm: alarmRecord{Kind: alarm.Kind, Guest: alarm.VM},
	})
}

// ClearGuestAlarms clears all alarms of a guest that was removed.
func (a *Alarms) ClearGuestAlarms(guest string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for key := range a.raised {
		if key[1] == guest {
			a.clearLocked(key)
		}
	}
}

// RenameGuest raises a guest's active alarms under its new name, and clears them under the old one.
func (a *Alarms) RenameGuest(oldName, newName string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for key, alarm := range a.raised {
		if alarm.VM != oldName {
			continue
		}
		isInherited := a.inherited[key]
		a.clearLocked(key)
		a.setLocked(alarm.Kind, newName, true, strings.TrimSpace(strings.Replace(" "+alarm.Text+" ", " "+oldName+" ", " "+newName+" ", 1)))
		if isInherited {
			a.inherited[[2]string{alarm.Kind, newName}] = true
		}
	}
}

// leaseAlarmKinds lists the alarms that the lease state machine raises and clears, except for the
// peer alarm, which cluster.PeerMonitor handles.
var leaseAlarmKinds = []ha.AlarmKind{ha.AlarmWitnessLost, ha.AlarmTiebreakerPending, ha.AlarmUnprotected, ha.AlarmLeaseExpiring, ha.AlarmLeaseExpired,
	ha.AlarmStorage, ha.AlarmClock, ha.AlarmFailoverClaimUnanswered, ha.AlarmFenceFailed, ha.AlarmNotTakenOver}

// ClearLeaseAlarms clears all alarms of the lease state machine. Call it when that state machine is
// replaced. The new one raises the alarms that still apply, but cannot clear those of the old one.
func (a *Alarms) ClearLeaseAlarms() {
	a.mu.Lock()
	defer a.mu.Unlock()
	for key := range a.raised {
		if slices.Contains(leaseAlarmKinds, ha.AlarmKind(key[0])) {
			a.clearLocked(key)
		}
	}
}

// List returns the active alarms.
func (a *Alarms) List() []model.Alarm {
	a.mu.Lock()
	defer a.mu.Unlock()
	list := make([]model.Alarm, 0, len(a.raised))
	for _, alarm := range a.raised {
		list = append(list, alarm)
	}
	slices.SortFunc(list, func(x, y model.Alarm) int { return strings.Compare(x.Kind+x.VM, y.Kind+y.VM) })
	return list
}

// migrationBlockingKinds lists the node alarms that prevent automatic migration to or from the
// node.
var migrationBlockingKinds = []ha.AlarmKind{ha.AlarmPeerLost, ha.AlarmWitnessLost, ha.AlarmTiebreakerPending, ha.AlarmStorage, ha.AlarmClock}

// These guest alarms do not prevent automatic migration: all whose kind starts with
// backupAlarmPrefix, and the others.
const (
	backupAlarmPrefix = "backup-"
	guestMemoryAlarm  = "guest-memory"
	deviceAlarm       = "device-missing"       // a failback may bring the guest to its device
	qcow2Alarm        = "qcow2-on-sata"        // the disk arrives as a raw file
	writeThroughAlarm = "write-through-failed" // another host may allow ptrace
)

// MigrationBlockers returns the texts of the active alarms that prevent automatic migration: one
// for the node, or "" if there is none, and one for each affected guest.
func (a *Alarms) MigrationBlockers() (nodeAlarmText string, alarmTextByGuest map[string]string) {
	alarmTextByGuest = map[string]string{}
	for _, alarm := range a.List() {
		switch {
		case strings.HasPrefix(alarm.Kind, backupAlarmPrefix), alarm.Kind == guestMemoryAlarm, alarm.Kind == deviceAlarm:
		case alarm.Kind == qcow2Alarm, alarm.Kind == writeThroughAlarm:
		case alarm.VM != "":
			alarmTextByGuest[alarm.VM] = alarm.Text
		case slices.Contains(migrationBlockingKinds, ha.AlarmKind(alarm.Kind)):
			nodeAlarmText = alarm.Text
		}
	}
	return nodeAlarmText, alarmTextByGuest
}

// store persists the raising or clearing of an alarm, in the same transaction as its event.
func (r alarmRecord) store(tx *store.Tx, state AlarmState) error {
	if state == AlarmOn {
		_, err := alarmTable.Put(tx, r.key(), r)
		return err
	}
	return alarmTable.DeleteIfExists(tx, r.key())
}
