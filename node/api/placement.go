package api

import (
	"bytes"
	"context"
	"net/http"

	"vmctl/vm/specs"
)

// GuestPlacement names the node on which a new guest should be created.
type GuestPlacement struct {
	Node   string `json:"node"`
	Reason string `json:"reason,omitempty"` // empty in a pair if it is the node that was asked
}

const placementPattern = "POST /v1/placement"

func (b *Backend) placeGuest(r request) (GuestPlacement, error) {
	body, err := readBody(r.Request)
	if err != nil {
		return GuestPlacement{}, err
	}
	spec, err := specs.ParseSpec(body)
	if err != nil {
		return GuestPlacement{}, err
	}
	return b.PlaceGuest(r.Context(), spec)
}

// ForNewGuest returns a client of the node that should own a guest with the given YAML or JSON spec.
// That is c itself if c is bound to a node, or if the agent gives no advice. The creation
// then reports what is wrong with the agent or the spec.
func (c *Client) ForNewGuest(ctx context.Context, guestSpec []byte) (*Client, GuestPlacement) {
	var chosen GuestPlacement
	if c.node != "" {
		return c, chosen
	}
	ctx, stop := c.withLivenessCheck(ctx)
	defer stop()
	response, err := c.open(ctx, http.MethodPost, "/v1/placement", bytes.NewReader(guestSpec), nil)
	if err != nil {
		return c, chosen
	}
	defer response.Body.Close()
	if c.decode(response.Body, &chosen) != nil || chosen.Reason == "" {
		return c, GuestPlacement{}
	}
	addressed := *c
	addressed.node = chosen.Node
	return &addressed, chosen
}
