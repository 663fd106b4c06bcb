package vmtest

import (
	"fmt"
	"slices"
	"sync"
)

// Site holds the QEMUs of all hosts, and notices if two of them execute the same guest.
type Site struct {
	mu       sync.Mutex // guards all hosts, QEMUs and connections
	alive    []*qemu
	boots    map[string]uint64 // by UUID
	problems []string
}

// Problems lists each time that a guest has run twice or has resumed with the memory of another boot, and each request that the
// stand-in cannot serve.
func (s *Site) Problems() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.problems)
}

// Execution describes a guest whose vCPUs are running.
type Execution struct {
	Host string
	Boot uint64 // counts the guest's boots on all hosts; a migration or a resume keeps it
}

// Execution reports whether a guest is executing at this instant, and where.
func (s *Site) Execution(uuid string) (_ Execution, isExecuting bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, q := range s.alive {
		if q.config.Guest.UUID == uuid && q.isExecuting() {
			return Execution{Host: q.host.name, Boot: q.guestBoot}, true
		}
	}
	return Execution{}, false
}

func (s *Site) report(format string, args ...any) {
	s.problems = append(s.problems, fmt.Sprintf(format, args...))
}

func (s *Site) countBoot(uuid string) uint64 {
	if s.boots == nil {
		s.boots = map[string]uint64{}
	}
	s.boots[uuid]++
	return s.boots[uuid]
}

// checkRunsOnce is called whenever a QEMU may have begun to execute.
func (s *Site) checkRunsOnce(q *qemu) {
	if !q.isExecuting() || q.host.isExcused {
		return
	}
	for _, other := range s.alive {
		if other != q && !other.host.isExcused && other.config.Guest.UUID == q.config.Guest.UUID && other.isExecuting() {
			s.report("%s ran twice, on %s and on %s", q.config.Guest.Name, other.host.name, q.host.name)
		}
	}
}
