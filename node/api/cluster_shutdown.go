package api

import (
	"context"
	"net/http"
	"time"
)

// ClusterShutdownOptions holds the parameters of the shutdown of a cluster.
type ClusterShutdownOptions struct {
	// TimeoutSeconds limits the whole shutdown, and may cut the guests' stop timeouts short. 0 means each node's shutdown-timeout, if any.
	TimeoutSeconds float64 `json:"timeout_seconds,omitempty"`
}

const maxShutdownTimeout = 24 * time.Hour

func (o ClusterShutdownOptions) check() error {
	if o.TimeoutSeconds < 0 || o.TimeoutSeconds > maxShutdownTimeout.Seconds() {
		return Errorf(Usage, "shut the cluster down: use a timeout of more than 0, at most a day")
	}
	return nil
}

// ClusterShutdownResult reports the shutdown of a cluster.
type ClusterShutdownResult struct {
	Nodes []ShutDownNode `json:"nodes"`
}

// ShutDownNode is one node's part of a ClusterShutdownResult.
type ShutDownNode struct {
	Node    string          `json:"node"`
	Guests  []ShutDownGuest `json:"guests,omitempty"`
	Problem string          `json:"problem,omitempty"` // why the node may still be running
}

// ShutDownGuest is a guest that starts again with the cluster, or whose replica is not in sync.
type ShutDownGuest struct {
	VM      string `json:"vm"`
	Replica string `json:"replica,omitempty"` // the node whose replica is in sync
	Killed  bool   `json:"killed,omitempty"`  // it did not shut down in time
	Problem string `json:"problem,omitempty"` // why it still runs, or why its replica is not in sync
}

// ShutdownStep is a part of a cluster's shutdown. All nodes finish one step before any begins the next.
type ShutdownStep string

// The steps, in their order. Each may be repeated.
const (
	StepHold       ShutdownStep = "hold"        // start, accept and take over no guest
	StepStopGuests ShutdownStep = "stop-guests" // shut the guests down, and complete their replicas
	StepStopAgent  ShutdownStep = "stop-agent"
)

// ShutdownStepRequest asks a node for one step.
type ShutdownStepRequest struct {
	Step    ShutdownStep           `json:"step"`
	Options ClusterShutdownOptions `json:"options"`
	// Coordinator is the node that asks. If it fails, the others complete the shutdown.
	Coordinator string `json:"coordinator,omitempty"`
}

func (b *Backend) shutDownCluster(r request, in ClusterShutdownOptions) (ClusterShutdownResult, error) {
	if err := in.check(); err != nil {
		return ClusterShutdownResult{}, err
	}
	return b.Drainer.ShutDownCluster(r.Context(), in)
}

func (b *Backend) takeShutdownStep(r request, in ShutdownStepRequest) (ShutDownNode, error) {
	if err := in.Options.check(); err != nil {
		return ShutDownNode{}, err
	}
	return b.Drainer.TakeShutdownStep(r.Context(), in)
}

// ShutDownCluster shuts all guests down, and stops the agents of all nodes. The guests start again with the agents.
func (c *Client) ShutDownCluster(ctx context.Context, options ClusterShutdownOptions) (out ClusterShutdownResult, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/shutdown", options, &out)
}

// TakeShutdownStep is the call with which one node has another do its part of ShutDownCluster.
func (c *Client) TakeShutdownStep(ctx context.Context, step ShutdownStepRequest) (out ShutDownNode, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/shutdown/step", step, &out)
}
