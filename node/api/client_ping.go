package api

import (
	"context"
	"net/http"
	"time"
)

// Calls have no timeout, because operations such as copying a large image can take arbitrarily
// long. Instead, a waiting client pings the agent every defaultPingInterval, and allows the same
// time for the response. The call fails after maxMissedPings consecutive pings go unanswered.
const (
	defaultPingInterval = 10 * time.Second
	maxMissedPings      = 2
)

// withLivenessCheck returns a context that is canceled if the agent accepts connections but does
// not respond, as when it hangs or is suspended. stop cancels the context and waits for the ping
// goroutine to exit.
func (c *Client) withLivenessCheck(ctx context.Context) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		ticker := time.NewTicker(c.pingInterval)
		defer ticker.Stop()
		for missed := 0; missed < maxMissedPings; {
			select {
			case <-ctx.Done():
				return
			case <-ticker.C:
			}
			if c.isResponsive(ctx) {
				missed = 0
			} else {
				missed++
			}
		}
		cancel(Errorf(Unreachable, "the agent at %s does not answer", c.socket).
			WithHint("The agent hangs or is stopped; see its log. The command may or may not have taken effect."))
	}()
	return ctx, func() { cancel(nil); <-done }
}

// IsPing reports whether a request is a liveness ping.
func IsPing(r *http.Request) bool { return r.URL.Path == "/v1" }

// isResponsive reports whether the agent returns any HTTP response to a ping.
func (c *Client) isResponsive(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, c.pingInterval)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://vmctl/v1", nil)
	if err != nil {
		return false
	}
	response, err := c.http.Do(request)
	if err != nil {
		return false
	}
	response.Body.Close()
	return true
}
