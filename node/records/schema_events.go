package records

import (
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/node/model"
	"vmctl/store"
)

// These migrations move facts from the messages of stored events into their details. They spell out the kinds, keys
// and messages, because those are what the releases have written.

func migrateTakeovers(tx *store.Tx) error {
	return migrateEvents(tx, WithTakeoverFacts, "decision", "peer-lost")
}

func migrateRemovals(tx *store.Tx) error {
	convert := func(log []model.Event) (converted []model.Event) {
		for _, e := range log {
			converted = append(converted, WithUnlistedRemoval(e))
		}
		return converted
	}
	return migrateEvents(tx, convert, "backup-removed")
}

// migrateEvents passes the stored events of some kinds to convert, oldest first, and stores the details that it has changed.
func migrateEvents(tx *store.Tx, convert func([]model.Event) []model.Event, kinds ...string) error {
	type storedEvent struct {
		Time    time.Time         `msgpack:"time"`
		Kind    string            `msgpack:"kind"`
		Guest   string            `msgpack:"guest"`
		Message string            `msgpack:"message"`
		Detail  map[string]string `msgpack:"detail"`
	}
	type allFields = map[string]msgpack.RawMessage

	var log []model.Event
	for entry, err := range store.NewLog[storedEvent]("events").Backward(tx) {
		e := entry.Value
		if err == nil && slices.Contains(kinds, e.Kind) { // a damaged event must not keep the agent from starting
			log = append(log, model.Event{
				Sequence: entry.Seq, Time: model.Time{Time: e.Time}, Kind: e.Kind, VM: e.Guest, Message: e.Message, Detail: e.Detail,
			})
		}
	}
	slices.Reverse(log)

	for i, e := range convert(log) {
		if maps.Equal(e.Detail, log[i].Detail) {
			continue
		}
		err := store.NewLog[allFields]("events").Rewrite(tx, e.Sequence, func(fields *allFields) (err error) {
			(*fields)["detail"], err = msgpack.Marshal(e.Detail)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// withDetails returns e with further details, and leaves the map of the original alone.
func withDetails(e model.Event, details map[string]string) model.Event {
	maps.Copy(details, e.Detail)
	e.Detail = details
	return e
}

var (
	switchoverText  = regexp.MustCompile(`handed it over|switched over from|confirms the switchover`)
	formerOwnerText = regexp.MustCompile(`(?:from|confirmed that) (\S+?)(?::| is off)`)
	silenceText     = regexp.MustCompile(`(\S+) (?:\w+ ){0,2}(?:not heard|silent|unreachable) for ([\d.hm]+ ?s)`)
	selftestName    = regexp.MustCompile(`^selftest-[0-9a-f]{8}$`)
)

// WithTakeoverFacts converts the takeovers of releases up to 0.4.0 in one node's log. A host of 0.5.0 sends them unconverted.
// A failure gets no cause, because only the former owner's log tells it from a drill.
func WithTakeoverFacts(log []model.Event) []model.Event {
	converted := slices.Clone(log)
	for i, e := range log {
		verdict := e.Detail["verdict"]
		isTakeover := e.Kind == "decision" && (verdict == "took-over" || verdict == "promoted")
		if isTakeover && e.Detail["cause"] == "" {
			converted[i] = withDetails(e, takeoverFacts(e, log))
		}
	}
	return converted
}

func takeoverFacts(takeover model.Event, log []model.Event) map[string]string {
	facts := map[string]string{}
	match := formerOwnerText.FindStringSubmatch(takeover.Message)
	if match != nil {
		facts["from"] = match[1]
	}

	switch {
	case switchoverText.MatchString(takeover.Message):
		facts["cause"] = "switchover"
	case strings.HasSuffix(takeover.Message, "runs without a lease"):
		facts["cause"] = "unleased"
	case takeover.Detail["verdict"] == "promoted":
		facts["cause"] = "manual"
	case selftestName.MatchString(takeover.VM):
		facts["cause"] = "selftest"
	default:
		facts["silence_ms"] = strconv.FormatInt(silenceBefore(takeover, facts["from"], log).Milliseconds(), 10)
	}
	return facts
}

// silenceBefore returns how long a node had been silent at a takeover, or 0 if no alarm near that time tells.
func silenceBefore(takeover model.Event, node string, log []model.Event) time.Duration {
	const earliest, latest = -2 * time.Minute, 15 * time.Second
	for _, e := range slices.Backward(log) {
		later := e.Time.Sub(takeover.Time.Time)
		if e.Kind != "peer-lost" || later <= earliest || later >= latest {
			continue
		}
		for _, match := range silenceText.FindAllStringSubmatch(e.Message, -1) {
			silence, err := time.ParseDuration(strings.ReplaceAll(match[2], " ", ""))
			if err == nil && match[1] == node && silence > later {
				return silence - later
			}
		}
	}
	return 0
}

// The details of the event of a backup that was removed without an entry in its target's catalog.
const (
	DetailTarget      = "target"
	DetailUnlisted    = "unlisted" // the backup's ID, the key of its record, or "GUEST of TIME"
	DetailWasReadable = "readable" // set if its record could be read
)

var unlistedRemovalText = regexp.MustCompile(`^(?:the backup of (\S+ of \S+ \S+) is removed from place (\S+)` +
	`|the damaged record (\S+) is removed from place (\S+)` +
	`|backup (\S+), which is missing in place (\S+), is given up)(?: by its user)?$`)

// WithUnlistedRemoval converts the event of such a removal by a release up to 0.5.0, whose hosts send it unconverted.
func WithUnlistedRemoval(e model.Event) model.Event {
	if e.Kind != "backup-removed" {
		return e
	}
	m := unlistedRemovalText.FindStringSubmatch(e.Message)
	if m == nil {
		return e
	}

	details := map[string]string{DetailUnlisted: m[1] + m[3] + m[5], DetailTarget: m[2] + m[4] + m[6]}
	if m[1] != "" {
		details[DetailWasReadable] = "true"
	}
	return withDetails(e, details)
}
