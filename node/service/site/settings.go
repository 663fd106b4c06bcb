package site

import (
	"crypto/rand"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/metrics"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/specs"
)

// File holds the sections of this host's config file that the site remembers.
type File struct {
	Notify     events.NotifyConfig // nil if the file lacks that section
	Thresholds metrics.Thresholds
	Labels     map[string]string
}

// identity is created at a host's first start.
type identity struct {
	ID    string    `msgpack:"id"`
	Since time.Time `msgpack:"since"`
	// KeepsConsoleOff is set on a host that was in a cluster before consoles were shared. Its console may be off on purpose.
	KeepsConsoleOff bool `msgpack:"keeps_console_off,omitempty"`
}

const identityKey = "identity"

// Settings are those in force on this host. They need only the database, because the event log depends on them.
type Settings struct {
	node     string
	file     File
	identity identity
	hosts    records.Settings[hostRecord]
	current  atomic.Pointer[inForce]
}

type inForce struct {
	notify     events.NotifyConfig
	thresholds metrics.Thresholds
	consoles   []api.ConsoleOptions
}

// Load combines the file with what the database has of the other hosts.
func Load(db *store.DB, node string, file File) (*Settings, error) {
	own, err := loadIdentity(db)
	if err != nil {
		return nil, fmt.Errorf("load this host's ID: %w", err)
	}

	s := &Settings{node: node, file: file, identity: own, hosts: records.NewSharedSettings[hostRecord](db, records.KindHost, func() {})}
	_, others, _ := s.readHosts() // an unreadable record must not keep the agent from starting, and Service.Run logs it
	sortByPrecedence(others, hostRecord.isReplaced)
	s.combine(others, nil)
	return s, nil
}

func loadIdentity(db *store.DB) (identity, error) {
	local := records.NewLocalSettings[identity](db, records.KindHost)
	stored, err := local.Get(identityKey)
	if err != nil {
		return identity{}, err
	}
	if stored != nil {
		return *stored, nil
	}

	created := identity{ID: rand.Text()[:12], Since: time.Now(), KeepsConsoleOff: cluster.IsInCluster(db)}
	return created, local.Set(identityKey, &created)
}

// readHosts returns the record that this host has published, or nil, and those of the others.
func (s *Settings) readHosts() (own *hostRecord, others []hostRecord, _ error) {
	all, err := s.hosts.All()
	for _, host := range all {
		if host.ID == s.identity.ID && host.Node == s.node {
			own = &host
		} else {
			others = append(others, host)
		}
	}
	return own, others, err
}

// combine needs the hosts in the order of their precedence.
func (s *Settings) combine(others []hostRecord, renamed map[string]string) {
	next := &inForce{notify: effectiveNotify(s.file.Notify, others), thresholds: effectiveThresholds(s.file.Thresholds, others).WithRenamed(renamed)}
	for _, host := range others {
		if host.Console != nil && !s.identity.KeepsConsoleOff {
			next.consoles = append(next.consoles, *host.Console)
		}
	}
	s.current.Store(next)
}

// Notify returns the targets to which this host sends its events.
func (s *Settings) Notify() events.NotifyConfig { return s.current.Load().notify }

// HasOnlyOwnTargets reports whether Notify has nothing from another host.
func (s *Settings) HasOnlyOwnTargets() bool { return overridesSite(s.file.Notify) }

// Thresholds returns those of this host's alarms.
func (s *Settings) Thresholds() metrics.Thresholds { return s.current.Load().thresholds }

// CapabilitiesOf returns what the QEMU of another node's present host has last offered. It is empty if that is unknown.
func (s *Settings) CapabilitiesOf(node string) specs.QEMUCapabilities {
	_, others, _ := s.readHosts() // Service.Run logs an error
	i := slices.IndexFunc(others, func(host hostRecord) bool { return host.Node == node && !host.isReplaced() })
	if i < 0 {
		return specs.QEMUCapabilities{}
	}
	return others[i].QEMU
}

// Consoles returns the options with which the other hosts have enabled their web consoles.
func (s *Settings) Consoles() []api.ConsoleOptions { return s.current.Load().consoles }
