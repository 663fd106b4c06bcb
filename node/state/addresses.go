package state

import (
	"context"
	"sync"
	"time"

	"vmctl/vm/qga"
)

// addressRefreshInterval is how often known addresses are refreshed from the guest agent.
const addressRefreshInterval = time.Minute

// GuestIPAddressCache caches the guest's NICs and their addresses, as reported by the guest agent.
type GuestIPAddressCache struct {
	mu      sync.Mutex
	nics    []qga.NIC
	updated time.Time
}

// Refresh queries the guest agent, unless a recent result is cached.
func (a *GuestIPAddressCache) Refresh(ctx context.Context, client *qga.Client) {
	a.mu.Lock()
	fresh := len(a.nics) > 0 && time.Since(a.updated) < addressRefreshInterval
	a.mu.Unlock()
	if fresh {
		return
	}
	nics, err := client.NICs(ctx)
	if err != nil {
		return // the guest agent may not support the command
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.nics, a.updated = nics, time.Now()
}

// NICs returns the last result reported by the guest agent.
func (a *GuestIPAddressCache) NICs() []qga.NIC {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.nics
}
