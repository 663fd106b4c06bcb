package api

import (
	"context"
	"net/http"
)

// NodeAlarms are those that stand on one node.
type NodeAlarms struct {
	Node   string  `json:"node"`
	Alarms []Alarm `json:"alarms"`
}

// Alarmer knows the alarms of this node and, unless here is set, of the other one if that answers.
type Alarmer interface {
	Standing(ctx context.Context, here bool) []NodeAlarms
}

func (b *Backend) alarmRoutes(mux *routes) {
	mux.HandleFunc("GET /v1/alarms", reply(b, func(r *http.Request) (any, error) {
		return b.Alarmer.Standing(r.Context(), r.Header.Get(forwarded) != ""), nil
	}))
}

// StandingAlarms asks an Alarmer.
func StandingAlarms(ctx context.Context, c *Client) (out []NodeAlarms, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/alarms", nil, &out)
}
