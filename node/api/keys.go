package api

import (
	"context"
	"net/http"
)

// ClusterKeys describes the CA and the pinned keys of a cluster.
type ClusterKeys struct {
	CA       string `json:"ca"`       // the SHA-256 fingerprint of its certificate
	Rotation uint64 `json:"rotation"` // counts the rotations that were asked for
	// Unpinned lists the nodes and the witness that may accept any certificate of the CA.
	Unpinned []string `json:"unpinned,omitempty"`
	// Pending lists what a revocation or a rotation still waits for. It continues by itself.
	Pending []KeyHoldup `json:"pending,omitempty"`
}

// KeyHoldup is a node, the witness or the CA, with the reason why it has not followed a revocation or a rotation.
type KeyHoldup struct {
	Name   string `json:"name"`
	Reason string `json:"reason"`
}

// Exposure is something that a host knew, and that whoever has its unencrypted drives knows too.
type Exposure struct {
	Kind   string `json:"kind"`
	What   string `json:"what"`
	Remedy string `json:"remedy"`
}

// RevokeOptions is the request to shut out the host of a node.
type RevokeOptions struct {
	Node string `json:"node"`
	// WitnessToken replaces the witness's pins. `vmctl witness token --cluster NAME` prints it.
	WitnessToken string `json:"witness_token,omitempty"`
}

func (b *Backend) revokeNode(r request, in RevokeOptions) (Cluster, error) {
	return b.Membership.Revoke(r.Context(), in)
}

func (b *Backend) rotateKeys(r request) (Cluster, error) { return b.Membership.RotateKeys(r.Context()) }

// Revoke shuts out the host of a node.
func (c *Client) Revoke(ctx context.Context, options RevokeOptions) (out Cluster, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/revoke", options, &out)
}

// RotateKeys replaces the cluster's CA and the keys of all nodes.
func (c *Client) RotateKeys(ctx context.Context) (out Cluster, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/rotate-keys", nil, &out)
}
