package api

import (
	"context"
	"net/http"
	"net/url"
)

// GrowOptions is the request to turn a pair into a cluster that more nodes can join.
type GrowOptions struct {
	Etcd *ExternalEtcd `json:"etcd,omitempty"` // omitted for the embedded etcd
}

// ExternalEtcd describes an existing etcd. The certificates and the key are in PEM format.
type ExternalEtcd struct {
	URLs []string `json:"urls"`
	CA   string   `json:"ca,omitempty"`
	Cert string   `json:"cert,omitempty"`
	Key  string   `json:"secret_key,omitempty"`
}

// RebuildOptions is the request to replace a cluster's etcd.
type RebuildOptions struct {
	ConfirmOff []string      `json:"confirm_off,omitempty"` // the unreachable nodes, which the user has confirmed to be powered off
	Etcd       *ExternalEtcd `json:"etcd,omitempty"`
}

// ClusterOptions holds the settings of a grown cluster.
type ClusterOptions struct {
	// ReprotectAfterSeconds is how long a replica's node may be unreachable before the guest gets a new replica.
	ReprotectAfterSeconds float64 `json:"reprotect_after_seconds"`
}

// EtcdStatus describes the etcd of a grown cluster.
type EtcdStatus struct {
	Members []string `json:"members"`           // the nodes that run the voting members of the embedded etcd
	URLs    []string `json:"urls,omitempty"`    // of an external etcd
	Problem string   `json:"problem,omitempty"` // why changes of the cluster are impossible
}

func (b *Backend) growCluster(r request, in GrowOptions) (Cluster, error) {
	return b.Membership.Grow(r.Context(), in)
}

func (b *Backend) shrinkCluster(r request) (Cluster, error) { return b.Membership.Shrink(r.Context()) }

func (b *Backend) rebuildCluster(r request, in RebuildOptions) (Cluster, error) {
	return b.Membership.Rebuild(r.Context(), in)
}

func (b *Backend) removeNode(r request) (Cluster, error) {
	return b.Membership.RemoveNode(r.Context(), r.query("name"), r.flag("confirm_off"))
}

func (b *Backend) setClusterOptions(r request, in ClusterOptions) (Cluster, error) {
	return b.Membership.SetOptions(r.Context(), in)
}

func (b *Backend) showOthersUsage(r request) ([]NodeUsage, error) {
	return append([]NodeUsage{}, b.Usage.OthersUsage(r.Context())...), nil
}

// Grow turns a pair into a cluster that more nodes can join.
func (c *Client) Grow(ctx context.Context, options GrowOptions) (out Cluster, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/grow", options, &out)
}

// Shrink turns a cluster of two nodes into a pair.
func (c *Client) Shrink(ctx context.Context) (out Cluster, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/shrink", nil, &out)
}

// Rebuild replaces the cluster's etcd.
func (c *Client) Rebuild(ctx context.Context, options RebuildOptions) (out Cluster, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/rebuild", options, &out)
}

// RemoveNode expels a node from a grown cluster.
func (c *Client) RemoveNode(ctx context.Context, node string, confirmOff bool) (out Cluster, err error) {
	query := url.Values{"name": {node}}
	if confirmOff {
		query.Set("confirm_off", "true")
	}
	return out, c.call(ctx, http.MethodDelete, "/v1/cluster/nodes?"+query.Encode(), nil, &out)
}

// SetClusterOptions changes the settings of a grown cluster.
func (c *Client) SetClusterOptions(ctx context.Context, options ClusterOptions) (out Cluster, err error) {
	return out, c.call(ctx, http.MethodPut, "/v1/cluster/options", options, &out)
}

// PromoteWithHostsOff is like Promote, and names further nodes that the user has confirmed to be powered off.
func (c *Client) PromoteWithHostsOff(ctx context.Context, guestName string, confirmPeerOff bool, off []string) (out VM, err error) {
	return out, c.callVM(ctx, http.MethodPost, "ha", guestName, "/promote", promoteRequest{ConfirmPeerOff: confirmPeerOff, ConfirmOff: off}, &out)
}

// PromoteAcceptingLoss is like PromoteWithHostsOff, but also promotes a damaged replica.
func (c *Client) PromoteAcceptingLoss(ctx context.Context, guestName string, confirmPeerOff bool, off []string) (out VM, err error) {
	in := promoteRequest{ConfirmPeerOff: confirmPeerOff, ConfirmOff: off, AcceptLoss: true}
	return out, c.callVM(ctx, http.MethodPost, "ha", guestName, "/promote", in, &out)
}

// OthersUsage returns the resource counters of all other nodes that answer.
func (c *Client) OthersUsage(ctx context.Context) (out []NodeUsage, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/usage/others", nil, &out)
}
