package cluster

import (
	"context"

	"vmctl/node/lease"
	"vmctl/snapshot/wire"
)

// Link is the other node as its replicas need it.
type Link struct {
	Members  *Members
	Exchange *Exchange
	Core     *lease.Decider
}

// Dial connects to it for a purpose.
func (l Link) Dial(ctx context.Context, purpose, guest string, opts wire.Options) (*wire.Conn, error) {
	return l.Members.Dial(ctx, purpose, guest, opts)
}

// Compare has both nodes know the same of their guests.
func (l Link) Compare(ctx context.Context) error { return l.Exchange.Now(ctx) }

// Heard says whether the lease core hears it.
func (l Link) Heard() bool { return l.Core.PeerHeard() }

// Said is its last word about itself.
func (l Link) Said() Info {
	said, _ := l.Exchange.Said()
	return said
}
