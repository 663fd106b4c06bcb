package api

import (
	"context"
	"net/http"
)

// NodeAlarms lists the active alarms of one node.
type NodeAlarms struct {
	Node   string  `json:"node"`
	Alarms []Alarm `json:"alarms"`
}

// AlarmLister is the part of the API that lists the active alarms.
type AlarmLister interface {
	// Standing returns the active alarms of this node and of the reachable other nodes. If localOnly is
	// true, it does not ask them.
	Standing(ctx context.Context, localOnly bool) []NodeAlarms
}

func (b *Backend) listAlarms(r request) ([]NodeAlarms, error) {
	return b.Alarmer.Standing(r.Context(), r.fromPeer()), nil
}

// StandingAlarms returns the active alarms of all nodes.
func StandingAlarms(ctx context.Context, c *Client) (out []NodeAlarms, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/alarms", nil, &out)
}
