package api

import (
	"context"
	"net/http"
	"slices"
)

// Role is what somebody may do over the network.
type Role string

// The roles. Each may do what those before it may.
const (
	Look       Role = "look"
	Operate    Role = "operate"
	Administer Role = "administer"
)

// May says whether a role is enough for what needs another.
func (r Role) May(needed Role) bool {
	roles := []Role{Look, Operate, Administer}
	return slices.Contains(roles, needed) && slices.Index(roles, r) >= slices.Index(roles, needed)
}

// ConsoleOptions say how a node serves the web console and the API. What is empty stays as it is.
type ConsoleOptions struct {
	Listen      string `json:"listen,omitempty"`
	Certificate string `json:"certificate,omitempty"` // paths of PEM files
	Key         string `json:"key,omitempty"`
}

// ConsoleLink logs an administrator in, once.
type ConsoleLink struct {
	URL         string `json:"url"`
	Expires     Time   `json:"expires"`
	Fingerprint string `json:"fingerprint"` // SHA-256 of the certificate
}

// Account is a user, who has a password, or a token.
type Account struct {
	Name    string `json:"name"`
	Role    Role   `json:"role"`
	User    bool   `json:"user"`
	Expires *Time  `json:"expires,omitempty"`
	// Secret is a user's password in a request, and a new token in its answer.
	Secret string `json:"secret,omitempty"`
}

// Gatekeeper says who comes in over the network.
type Gatekeeper interface {
	Enable(ctx context.Context, options ConsoleOptions) (ConsoleLink, error)
	Disable(ctx context.Context) error
	Accounts() ([]Account, error)
	SetAccount(a Account) (Account, error)
	RemoveAccount(name string) error
}

func (b *Backend) consoleRoutes(mux *routes) {
	mux.HandleFunc("PUT /v1/console", take(b, func(r *http.Request, in ConsoleOptions) (any, error) { return b.Gatekeeper.Enable(r.Context(), in) }))
	mux.HandleFunc("DELETE /v1/console", reply(b, func(r *http.Request) (any, error) { return nil, b.Gatekeeper.Disable(r.Context()) }))
	mux.HandleFunc("GET /v1/accounts", reply(b, func(*http.Request) (any, error) { return b.Gatekeeper.Accounts() }))
	mux.HandleFunc("POST /v1/accounts", take(b, func(_ *http.Request, in Account) (any, error) { return b.Gatekeeper.SetAccount(in) }))
	mux.HandleFunc("DELETE /v1/accounts/{name}", reply(b, func(r *http.Request) (any, error) { return nil, b.Gatekeeper.RemoveAccount(r.PathValue("name")) }))
}

// Gate is the client of a Gatekeeper.
type Gate struct{ *Client }

// Enable has the node serve, and gives a new link.
func (c Gate) Enable(ctx context.Context, options ConsoleOptions) (out ConsoleLink, err error) {
	return out, c.call(ctx, http.MethodPut, "/v1/console", options, &out)
}

// Disable ends that, and all sessions.
func (c Gate) Disable(ctx context.Context) error {
	return c.call(ctx, http.MethodDelete, "/v1/console", nil, nil)
}

// Accounts lists them.
func (c Gate) Accounts(ctx context.Context) (out []Account, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/accounts", nil, &out)
}

// SetAccount makes one, or replaces that of its name.
func (c Gate) SetAccount(ctx context.Context, a Account) (out Account, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/accounts", a, &out)
}

// RemoveAccount removes one.
func (c Gate) RemoveAccount(ctx context.Context, name string) error {
	return c.callVM(ctx, http.MethodDelete, "accounts", name, "", nil, nil)
}
