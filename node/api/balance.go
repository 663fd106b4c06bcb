package api

import (
	"context"
	"net/http"
	"net/url"
)

// BalanceRecommendation is the load balancer's recommendation: which guest should migrate, and why.
type BalanceRecommendation struct {
	Auto    bool                     `json:"auto"`
	Seconds float64                  `json:"seconds"` // period over which the load was averaged
	Hosts   []BalanceHostUtilization `json:"hosts"`
	VM      string                   `json:"vm,omitempty"` // guest that should migrate
	To      string                   `json:"to,omitempty"`
	Bytes   int64                    `json:"bytes,omitempty"` // estimated amount of data to transfer
	Reason  string                   `json:"reason"`
	Stay    map[string]string        `json:"stay,omitempty"` // by guest name: why that guest is not recommended for migration
}

// BalanceHostUtilization is a host's utilization, from 0 to 1, before and after the recommended migration.
type BalanceHostUtilization struct {
	Name        string  `json:"name"`
	CPU         float64 `json:"cpu"`
	Memory      float64 `json:"memory"`
	CPUAfter    float64 `json:"cpu_after"`
	MemoryAfter float64 `json:"memory_after"`
	// NeededBytes is the memory that the host would need for its guests and its replicas if another node
	// failed after the recommended migration.
	NeededBytes int64 `json:"needed_bytes"`
	MemoryBytes int64 `json:"memory_bytes"`
	Fits        bool  `json:"fits"`
}

// OnOffRequest is the body of a request that turns a setting on or off.
type OnOffRequest struct {
	On bool `json:"on"`
}

// LoadBalancedService is a virtual IP address whose connections are load-balanced across several backends,
// called instances.
type LoadBalancedService struct {
	Name    string   `json:"name"`
	Address string   `json:"address"` // virtual IP address with its prefix length, such as 192.0.2.10/24
	Gateway string   `json:"gateway,omitempty"`
	Bridge  string   `json:"bridge"`
	Ports   []int    `json:"ports"`
	To      []string `json:"to"`
	Check   string   `json:"check,omitempty"` // HTTP health check path (2xx or 3xx passes); empty means a TCP check

	Node    string   `json:"node,omitempty"`    // node that currently holds the address
	Healthy []string `json:"healthy,omitempty"` // healthy instances, with their ports
	Problem string   `json:"problem,omitempty"`
}

// FailoverPrediction predicts what happens to a guest if a host or the witness loses power.
type FailoverPrediction struct {
	VM      string  `json:"vm"`
	Fate    string  `json:"fate"`              // goes-on (keeps running), halts (loses its lease), resumes or boots (fails over), or stays-down
	Node    string  `json:"node"`              // node that would decide: the partner in a failover, and otherwise the owner
	Seconds float64 `json:"seconds,omitempty"` // time until failover
	Reason  string  `json:"reason"`
	Failure string  `json:"failure,omitempty"` // as in the parameter lost
	// Lost is set if the guest has a protection level, and would not get what that level promises.
	Lost bool `json:"lost,omitempty"`
	// In Status.Risks, InSummary marks the risk that Status.Summary quotes in full, and Incident names the incident that explains it.
	InSummary bool   `json:"in_summary,omitempty"`
	Incident  string `json:"incident,omitempty"`
}

// The failures of a node that WhatIfComponent can predict, and FailurePower, which WhatIf predicts.
const (
	FailurePower  = "power"
	FailureUplink = "uplink" // the bridges of the node's guests lose their way to the LAN
	FailureDisk   = "disk"   // the disks of the node's guests fail
	FailureLink   = "link"   // the network path that replication uses fails
)

// Values of FailoverPrediction.Fate that only the failure of a component has.
const (
	FateMigrates    = "migrates"    // the guest is live-migrated to another node
	FateUnreachable = "unreachable" // the guest keeps running, but clients cannot reach it
	FateIsolated    = "isolated"    // the nodes lose each other, so the tiebreaker decides
	FatePauses      = "pauses"      // the guest is paused until an operator acts
)

// Values of FailoverPrediction.Fate that only a stopped guest has.
const (
	FateStaysStopped = "stays-stopped" // the failure does not touch the guest
	FateStartable    = "startable"     // the guest can be started or cloned on its partner
)

// WhatIfComponent predicts what happens to each guest if a component of the named node fails.
// failure is FailureUplink, FailureDisk or FailureLink.
func WhatIfComponent(ctx context.Context, c *Client, node, failure string) ([]FailoverPrediction, error) {
	return WhatIf(ctx, c, failure+":"+node)
}

func (b *Backend) predictFailure(r request) ([]FailoverPrediction, error) {
	return b.Status.Without(r.Context(), r.query("lost"))
}

func (b *Backend) showBalance(r request) (BalanceRecommendation, error) {
	return b.Balancer.Balance(r.Context())
}

func (b *Backend) setAutoBalance(r request, in OnOffRequest) (BalanceRecommendation, error) {
	return b.Balancer.SetAuto(r.Context(), in.On)
}

func (b *Backend) listServices(r request) ([]LoadBalancedService, error) {
	return b.Balancer.Services(r.Context(), r.fromPeer())
}

func (b *Backend) setService(r request, in LoadBalancedService) (LoadBalancedService, error) {
	return b.Balancer.SetService(r.Context(), in)
}

func (b *Backend) removeService(r request) (empty, error) {
	return empty{}, b.Balancer.RemoveService(r.Context(), r.PathValue("name"))
}

// Balance returns which guest, if any, should migrate to even out the hosts' load. If setAuto is
// not nil, Balance first turns automatic balancing on or off.
func (l LoadClient) Balance(ctx context.Context, setAuto *bool) (out BalanceRecommendation, err error) {
	if setAuto != nil {
		return out, l.Client.call(ctx, http.MethodPut, "/v1/balance/auto", OnOffRequest{*setAuto}, &out)
	}
	return out, l.Client.call(ctx, http.MethodGet, "/v1/balance", nil, &out)
}

// Services lists the load-balanced services.
func (l LoadClient) Services(ctx context.Context) (out []LoadBalancedService, err error) {
	return out, l.Client.call(ctx, http.MethodGet, "/v1/services", nil, &out)
}

// SetService adds a service, or replaces the service with the same name.
func (l LoadClient) SetService(ctx context.Context, service LoadBalancedService) (out LoadBalancedService, err error) {
	return out, l.Client.call(ctx, http.MethodPost, "/v1/services", service, &out)
}

// RemoveService removes the named service.
func (l LoadClient) RemoveService(ctx context.Context, serviceName string) error {
	return l.Client.callVM(ctx, http.MethodDelete, "services", serviceName, "", nil, nil)
}

// WhatIf predicts what happens to each guest if the named node or witness fails.
func WhatIf(ctx context.Context, c *Client, failedMember string) (out []FailoverPrediction, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/what-if?lost="+url.QueryEscape(failedMember), nil, &out)
}
