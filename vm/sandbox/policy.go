package sandbox

import (
	"cmp"
	"log/slog"
	"sync/atomic"
)

// Policy holds the settings for all tools of this process. The zero value sandboxes them and logs warnings.
type Policy struct {
	Disabled bool
	Visible  []string          // further paths that tools see, read-only
	Warn     func(text string) // is told why a tool lacks part of its sandbox
}

var processPolicy atomic.Pointer[Policy]

// SetPolicy applies p to the tools that start from now on, until reset is called.
func SetPolicy(p Policy) (reset func()) {
	processPolicy.Store(&p)
	return func() { processPolicy.CompareAndSwap(&p, nil) }
}

// IsDisabled reports whether the policy lets tools run without a sandbox.
func IsDisabled() bool { return currentPolicy().Disabled }

func currentPolicy() *Policy { return cmp.Or(processPolicy.Load(), &Policy{}) }

func (p *Policy) warn(text string) {
	if p.Warn == nil {
		slog.Warn(text)
		return
	}
	p.Warn(text)
}
