package api

import (
	"context"
	"net/http"
	"net/url"
)

// Pool is a storage pool as one node maps it.
type Pool struct {
	Name       string `json:"name"`
	Node       string `json:"node"`
	Location   string `json:"location"` // dir:PATH, lvmthin:VG/POOL or rbd:[USER@]POOL
	Shared     bool   `json:"shared"`   // all nodes use the same copy of each disk
	Default    bool   `json:"default"`  // disks that name no pool are created here
	FreeBytes  int64  `json:"free_bytes"`
	TotalBytes int64  `json:"total_bytes"`       // 0 if the storage does not report its space
	Problem    string `json:"problem,omitempty"` // why the pool is unavailable
	// Warnings are set only in the reply to a request that adds the pool.
	Warnings []string `json:"warnings,omitempty"`
}

// PoolOptions maps the name of a storage pool to a location on one node.
type PoolOptions struct {
	Name     string `json:"name"`
	Location string `json:"location"` // dir:PATH, lvmthin:VG/POOL or rbd:[USER@]POOL
	Shared   bool   `json:"shared"`   // all nodes use the same copy of each disk
	Default  bool   `json:"default"`
	// Replace accepts new, empty storage at the location of an existing pool.
	Replace bool `json:"replace,omitempty"`
	DryRun  bool `json:"dry_run,omitempty"` // only check the name and the location
	Force   bool `json:"-"`                 // accept storage in memory, or with large sectors; see Client.Force
	// IfAbsent refuses to change or move a pool that exists.
	IfAbsent bool `json:"if_absent,omitempty"`
}

func (b *Backend) listPools(r request) ([]Pool, error) { return b.Pools.ListPools(r.Context()) }

func (b *Backend) addPool(r request, options PoolOptions) (Pool, error) {
	options.Force = r.flag("force")
	return b.Pools.AddPool(r.Context(), options)
}

func (b *Backend) detachPool(r request) (Pool, error) {
	return b.Pools.DetachPool(r.Context(), r.query("name"))
}

func (b *Backend) removePool(r request) (empty, error) {
	return empty{}, b.Pools.RemovePool(r.Context(), r.query("name"))
}

// Pools lists the storage pools of all nodes.
func (c *Client) Pools(ctx context.Context) (out []Pool, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/pools", nil, &out)
}

// AddPool maps a storage pool on the node.
func (c *Client) AddPool(ctx context.Context, options PoolOptions) (out Pool, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/pools"+c.query(nil), options, &out)
}

// DetachPool stops the node's use of a storage pool until it is added again.
func (c *Client) DetachPool(ctx context.Context, name string) (out Pool, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/pools/detach?"+url.Values{"name": {name}}.Encode(), nil, &out)
}

// RemovePool removes the node's mapping of a storage pool.
func (c *Client) RemovePool(ctx context.Context, name string) error {
	return c.call(ctx, http.MethodDelete, "/v1/pools?"+url.Values{"name": {name}}.Encode(), nil, nil)
}
