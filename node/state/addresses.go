package state

import (
	"context"
	"sync"
	"time"

	"vmctl/vm/qga"
)

// addressRefreshInterval is how often known addresses are refreshed from the guest agent.
const addressesEvery = time.Minute

// Addresses caches the guest's NICs and their addresses, as reported by the guest agent.
type Addresses struct {
	mu    sync.Mutex
	cards []qga.Card
	asked time.Time
}

// Refresh queries the guest agent, unless a recent result is cached.
func (a *Addresses) Ask(ctx context.Context, client *qga.Client) {
	a.mu.Lock()
	known := len(a.cards) > 0 && time.Since(a.asked) < addressesEvery
	a.mu.Unlock()
	if known {
		return
	}
	cards, err := client.Cards(ctx)
	if err != nil {
		return // the guest agent may not support the command
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.cards, a.asked = cards, time.Now()
}

// NICs returns the last result reported by the guest agent.
func (a *Addresses) Known() []qga.Card {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.cards
}
