package node

import (
	"context"
	"net/http"
	"time"
)

const (
	notifyFlushTimeout  = 300 * time.Millisecond // wait for pending notifications when the agent stops but guests keep running
	shutdownStepTimeout = 3 * time.Second        // limits each final step of a node shutdown, including the wait for notifications
)

// ServiceManager is the agent's interface to the init system.
type ServiceManager interface {
	// IsHostShuttingDown reports whether the host is shutting down.
	IsHostShuttingDown(ctx context.Context) bool
	// ExtendStopTimeout asks the service manager to wait d longer for this process to exit.
	ExtendStopTimeout(d time.Duration)
	// StopOwnService asks the service manager to stop this process and not restart it. It returns
	// false if the process is not a managed service.
	StopOwnService(ctx context.Context) (isService bool, err error)
}

// drainIfHostStopping drains the node if the node or its host is shutting down, and reports whether
// that is the case. Stopping only the agent leaves the guests running.
func (n *Node) drainIfHostStopping() bool {
	ctx, cancel := context.WithTimeout(context.Background(), shutdownStepTimeout)
	defer cancel()
	if !n.base.Self.IsDown() && !n.config.Host.IsHostShuttingDown(ctx) {
		return false
	}
	if _, err := n.drainer.DrainForShutdown(context.Background(), "together with its host"); err != nil {
		n.log.Error("this node shuts down, but some guests still run", "error", err)
	}
	return true
}

// stopService stops the agent's service, which the service manager would otherwise restart.
func (n *Node) stopService() {
	ctx, cancel := context.WithTimeout(context.Background(), shutdownStepTimeout)
	defer cancel()
	if _, err := n.config.Host.StopOwnService(ctx); err != nil {
		n.log.Warn("cannot tell the service manager to leave the agent stopped", "error", err)
	}
}

// finishRequests shuts the API server down gracefully, so that the shutdown request gets its
// response.
func finishRequests(server *http.Server) {
	ctx, cancel := context.WithTimeout(context.Background(), shutdownStepTimeout)
	defer cancel()
	_ = server.Shutdown(ctx)
}

// flushNotifications waits briefly for pending notifications to be delivered.
func (n *Node) flushNotifications() {
	timeout := notifyFlushTimeout
	if n.base.Self.IsDown() {
		timeout = shutdownStepTimeout
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	n.notifier.Drain(ctx)
}
