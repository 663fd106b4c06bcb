package site

import (
	"cmp"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/metrics"
	"vmctl/vm/specs"
)

// hostRecord is what the site remembers of one host.
type hostRecord struct {
	Node  string    `msgpack:"node"`
	ID    string    `msgpack:"id"` // tells the hosts apart that have had the node's name
	Since time.Time `msgpack:"since"`
	// ReplacedAt is set by the next host that takes the node's name.
	ReplacedAt time.Time `msgpack:"replaced_at,omitempty"`
	// IsRevoked is set by `cluster revoke`, after which an intruder may have written the host's file. A removal does not set it.
	IsRevoked bool `msgpack:"revoked,omitempty"`

	Notify     events.NotifyConfig `msgpack:"notify,omitempty"` // with the content of its secret and CA files
	Thresholds metrics.Thresholds  `msgpack:"thresholds"`
	Console    *api.ConsoleOptions `msgpack:"console,omitempty"`
	Inventory  inventory           `msgpack:"inventory"`
	// QEMU lets the others choose a new guest's hardware while the host is off.
	QEMU specs.QEMUCapabilities `msgpack:"qemu,omitempty"`

	IsConsoleOff bool `msgpack:"console_off,omitempty"` // the host does not follow the others' consoles either
}

func (r hostRecord) key() string { return r.Node + "/" + r.ID }

func (r hostRecord) isReplaced() bool { return !r.ReplacedAt.IsZero() }

// sharedNotify returns the targets that other hosts use.
func (r hostRecord) sharedNotify() events.NotifyConfig {
	if !r.IsRevoked {
		return r.Notify
	}
	return slices.DeleteFunc(slices.Clone(r.Notify), isProgram)
}

func isProgram(t events.NotifyTarget) bool { return t.Exec != "" }

// tellsSomebody reports whether any of the targets is more than the host's own log.
func tellsSomebody(targets events.NotifyConfig) bool {
	return slices.ContainsFunc(targets, func(t events.NotifyTarget) bool { return !t.Syslog })
}

// overridesSite reports whether a file's targets replace those of the other hosts. An empty list asks for silence.
func overridesSite(own events.NotifyConfig) bool {
	return own != nil && (len(own) == 0 || tellsSomebody(own))
}

// sortByPrecedence puts the present hosts first, by name, and then those that are gone, the newest first.
func sortByPrecedence(hosts []hostRecord, isGone func(hostRecord) bool) {
	slices.SortFunc(hosts, func(a, b hostRecord) int {
		switch {
		case isGone(a) && isGone(b):
			return cmp.Or(b.Since.Compare(a.Since), cmp.Compare(a.key(), b.key()))
		case isGone(a):
			return 1
		case isGone(b):
			return -1
		}
		return cmp.Compare(a.key(), b.key())
	})
}

// effectiveNotify returns the targets of a host's own file. Unless they override the site, it adds those of
// all other hosts, because any of them may be the one that somebody reads.
func effectiveNotify(own events.NotifyConfig, others []hostRecord) events.NotifyConfig {
	if overridesSite(own) {
		return own
	}

	all := own
	for _, host := range others {
		all = all.Union(host.sharedNotify())
	}
	return all
}

// effectiveThresholds takes each threshold from the first host that sets it.
func effectiveThresholds(own metrics.Thresholds, others []hostRecord) metrics.Thresholds {
	for _, host := range others {
		own = own.Or(host.Thresholds)
	}
	return own
}
