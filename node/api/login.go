package api

import (
	"context"
	"net/http"
)

// LoginStatus says how a user can log in to a guest.
type LoginStatus struct {
	SSH    bool   `json:"ssh"`              // an SSH server answers the guest's host
	Prompt bool   `json:"prompt"`           // the serial console has shown a login prompt since the boot
	Reason string `json:"reason,omitempty"` // why SSH is false
}

// LoginProber tells whether a guest has booted far enough for a login.
type LoginProber interface {
	// LoginStatus probes a guest without sending it any input.
	LoginStatus(ctx context.Context, guestName string) (LoginStatus, error)
}

func (b *Backend) showLoginStatus(r request) (LoginStatus, error) {
	return b.Logins.LoginStatus(r.Context(), r.guest())
}

// LoginStatus says how a user can log in to a guest.
func (c *Client) LoginStatus(ctx context.Context, guestName string) (out LoginStatus, err error) {
	return out, c.callVM(ctx, http.MethodGet, "vms", guestName, "/login", nil, &out)
}
