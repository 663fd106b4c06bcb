package node

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/task"
	"vmctl/node/transport"
)

// announcingHost says when the agent's socket is open.
type announcingHost struct {
	thisHost
	unixSockets
	isListening chan struct{}
}

func (h announcingHost) UnixSockets() transport.Sockets { return h }

func (h announcingHost) Listen(path string) (net.Listener, error) {
	defer close(h.isListening)
	return h.unixSockets.Listen(path)
}

func TestWaitIsExplained(t *testing.T) {
	host := announcingHost{isListening: make(chan struct{})}
	config := Config{RuntimeDir: t.TempDir(), Environment: host, Log: slog.New(slog.DiscardHandler)}
	obstacle := func() string { return "it is locked" }
	stop := task.Start(t.Context(), func(ctx context.Context) { config.explainWait(ctx, obstacle) })
	defer stop()
	<-host.isListening

	client := api.NewClient(config.APISocketPath())
	defer client.Close()
	_, err := client.Status(t.Context())
	if err == nil || !strings.Contains(err.Error(), "waits for its state directory: it is locked") {
		t.Errorf("a command learns: %v", err)
	}
}
