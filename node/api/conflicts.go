package api

import (
	"context"
	"net/http"
)

// Resolution chooses one of the versions of a setting that was changed on several nodes independently.
type Resolution struct {
	Setting string `json:"setting"`        // as the alarm setting-conflict names it
	Keep    string `json:"keep,omitempty"` // the node whose version stays; empty for the version in force
}

// ResolvedSetting describes the version that stays.
type ResolvedSetting struct {
	Setting string `json:"setting"`
	Value   string `json:"value"` // a summary without secrets
}

func (b *Backend) resolveConflict(r request, in Resolution) (ResolvedSetting, error) {
	return b.ResolveConflict(r.Context(), in)
}

// Resolve chooses one of the versions of a setting that was changed on several nodes independently.
func (c *Client) Resolve(ctx context.Context, resolution Resolution) (out ResolvedSetting, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/resolve", resolution, &out)
}
