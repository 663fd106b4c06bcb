package api

import (
	"context"
	"net/http"
)

// ConsoleSettings say how a node is to serve the web console, by a command or because the other nodes do. Without Listen, it serves none.
type ConsoleSettings struct {
	ConsoleOptions
	Disabled bool `json:"disabled,omitempty"` // by a command, so that it does not follow the other nodes
}

func (b *Backend) showWebConsole(request) (ConsoleSettings, error) {
	return b.Access.ConsoleSettings()
}

// ConsoleSettings returns how the node serves the web console.
func (c AccessClient) ConsoleSettings(ctx context.Context) (out ConsoleSettings, err error) {
	err = c.call(ctx, http.MethodGet, "/v1/console", nil, &out)
	return out, err
}
