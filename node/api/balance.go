package api

import (
	"context"
	"net/http"
	"net/url"
)

// Balance is which guest should move, and why.
type Balance struct {
	Auto    bool              `json:"auto"`
	Seconds float64           `json:"seconds"` // whose mean load this is
	Hosts   []BalanceHost     `json:"hosts"`
	VM      string            `json:"vm,omitempty"` // that should move
	To      string            `json:"to,omitempty"`
	Bytes   int64             `json:"bytes,omitempty"` // that this copies, about
	Reason  string            `json:"reason"`
	Stay    map[string]string `json:"stay,omitempty"` // why others do
}

// BalanceHost is a host before and after that move, in parts of what it has.
type BalanceHost struct {
	Name        string  `json:"name"`
	CPU         float64 `json:"cpu"`
	Memory      float64 `json:"memory"`
	CPUAfter    float64 `json:"cpu_after"`
	MemoryAfter float64 `json:"memory_after"`
	// NeededBytes is what it has to hold afterwards if the other one fails.
	NeededBytes int64 `json:"needed_bytes"`
	MemoryBytes int64 `json:"memory_bytes"`
	Fits        bool  `json:"fits"`
}

// Switch turns something on or off.
type Switch struct {
	On bool `json:"on"`
}

// Service is an address whose connections are spread over instances.
type Service struct {
	Name    string   `json:"name"`
	Address string   `json:"address"` // with the length of its network
	Gateway string   `json:"gateway,omitempty"`
	Bridge  string   `json:"bridge"`
	Ports   []int    `json:"ports"`
	To      []string `json:"to"`
	Check   string   `json:"check,omitempty"` // path that HTTP answers with 2xx or 3xx; empty: a connection is enough

	Node    string   `json:"node,omitempty"`    // that answers at the address
	Healthy []string `json:"healthy,omitempty"` // instances with their ports
	Problem string   `json:"problem,omitempty"`
}

// Balancer evens out the hosts, and the instances of services.
type Balancer interface {
	Balance(ctx context.Context) (Balance, error)
	SetAuto(ctx context.Context, on bool) (Balance, error)
	// Services lists them; here: as this node alone sees them.
	Services(ctx context.Context, here bool) ([]Service, error)
	SetService(ctx context.Context, s Service) (Service, error)
	RemoveService(ctx context.Context, name string) error
}

// Outlook is what becomes of a guest if a host or the witness loses its power.
type Outlook struct {
	VM      string  `json:"vm"`
	Fate    string  `json:"fate"`              // goes-on, halts, resumes, boots or stays-down
	Node    string  `json:"node"`              // that would decide so
	Seconds float64 `json:"seconds,omitempty"` // until it is taken over
	Reason  string  `json:"reason"`
}

// Forecaster asks the lease cores. lost is a node's name, or the witness's.
type Forecaster interface {
	Without(ctx context.Context, lost string, here bool) ([]Outlook, error)
}

func (b *Backend) balanceRoutes(mux *routes) {
	mux.HandleFunc("GET /v1/balance", reply(b, func(r *http.Request) (any, error) { return b.Balancer.Balance(r.Context()) }))
	mux.HandleFunc("PUT /v1/balance/auto", take(b, func(r *http.Request, in Switch) (any, error) { return b.Balancer.SetAuto(r.Context(), in.On) }))
	mux.HandleFunc("GET /v1/services", reply(b, func(r *http.Request) (any, error) {
		return b.Balancer.Services(r.Context(), r.Header.Get(forwarded) != "")
	}))
	mux.HandleFunc("POST /v1/services", take(b, func(r *http.Request, in Service) (any, error) { return b.Balancer.SetService(r.Context(), in) }))
	mux.HandleFunc("DELETE /v1/services/{name}", reply(b, func(r *http.Request) (any, error) {
		return nil, b.Balancer.RemoveService(r.Context(), r.PathValue("name"))
	}))
	mux.HandleFunc("GET /v1/what-if", reply(b, func(r *http.Request) (any, error) {
		return b.Forecaster.Without(r.Context(), r.URL.Query().Get("lost"), r.Header.Get(forwarded) != "")
	}))
}

// Balance asks for advice; auto, if not nil, is set first.
func (l Loads) Balance(ctx context.Context, auto *bool) (out Balance, err error) {
	if auto != nil {
		return out, l.Client.call(ctx, http.MethodPut, "/v1/balance/auto", Switch{*auto}, &out)
	}
	return out, l.Client.call(ctx, http.MethodGet, "/v1/balance", nil, &out)
}

// Services lists them.
func (l Loads) Services(ctx context.Context) (out []Service, err error) {
	return out, l.Client.call(ctx, http.MethodGet, "/v1/services", nil, &out)
}

// SetService adds one, or replaces that of its name.
func (l Loads) SetService(ctx context.Context, s Service) (out Service, err error) {
	return out, l.Client.call(ctx, http.MethodPost, "/v1/services", s, &out)
}

// RemoveService removes one.
func (l Loads) RemoveService(ctx context.Context, name string) error {
	return l.Client.callVM(ctx, http.MethodDelete, "services", name, "", nil, nil)
}

// WhatIf asks a Forecaster.
func WhatIf(ctx context.Context, c *Client, lost string) (out []Outlook, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/what-if?lost="+url.QueryEscape(lost), nil, &out)
}
