package api

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// Logs opens a guest's serial log. If follow is set, the reader returns new output until ctx is
// done.
func (c *Client) Logs(ctx context.Context, guestName string, follow bool) (io.ReadCloser, error) {
	return c.openLog(ctx, guestName, fmt.Sprintf("follow=%t", follow))
}

// TailLogs is like Logs, but begins with the last lines of the log.
func (c *Client) TailLogs(ctx context.Context, guestName string, lines uint64, follow bool) (io.ReadCloser, error) {
	return c.openLog(ctx, guestName, fmt.Sprintf("follow=%t&tail=%d", follow, lines))
}

func (c *Client) openLog(ctx context.Context, guestName, query string) (io.ReadCloser, error) {
	path, err := resourcePath("vms", guestName, "/logs?"+query)
	if err != nil {
		return nil, err
	}
	response, err := c.open(ctx, http.MethodGet, path, nil, nil)
	if err != nil {
		return nil, err
	}
	return response.Body, nil
}

// Console connects to a guest's serial console.
func (c *Client) Console(ctx context.Context, guestName string) (io.ReadWriteCloser, error) {
	return openConsole(ctx, c, guestName, "/console")
}

// OpenScreen connects to a guest's VNC server.
func OpenScreen(ctx context.Context, c *Client, guestName string) (io.ReadWriteCloser, error) {
	return openConsole(ctx, c, guestName, "/screen")
}

func openConsole(ctx context.Context, c *Client, name, endpoint string) (io.ReadWriteCloser, error) {
	path, err := resourcePath("vms", name, endpoint)
	if err != nil {
		return nil, err
	}
	return c.openUpgraded(ctx, http.MethodPost, path, consoleProtocol)
}

func (c *Client) openUpgraded(ctx context.Context, method, path, protocol string) (io.ReadWriteCloser, error) {
	response, err := c.open(ctx, method, path, nil, http.Header{"Connection": {"Upgrade"}, "Upgrade": {protocol}})
	if err != nil {
		return nil, err
	}
	conn, ok := response.Body.(io.ReadWriteCloser)
	if !ok {
		response.Body.Close()
		return nil, Errorf(Failed, "the agent did not switch to the protocol %s", protocol)
	}
	return conn, nil
}

// fetchEvents makes a single request for at most limit events; 0 means no limit.
func (c *Client) fetchEvents(ctx context.Context, filter EventFilter, limit int, each func(Event) error) error {
	query := url.Values{"vm": {filter.VM}, "follow": {strconv.FormatBool(filter.Follow)}}
	if !filter.Since.IsZero() {
		query.Set("since", filter.Since.Format(time.RFC3339Nano))
	}
	if filter.After > 0 {
		query.Set("after", strconv.FormatUint(filter.After, 10))
	}
	if limit > 0 {
		query.Set("limit", strconv.Itoa(limit))
	}
	if filter.Failovers {
		query.Set("failovers", "true")
	}
	if filter.Audit {
		query.Set("audit", "true")
	}
	if filter.Peer {
		query.Set("peer", "true")
	}
	response, err := c.open(ctx, http.MethodGet, "/v1/events?"+query.Encode(), nil, nil)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	lines := bufio.NewScanner(response.Body)
	lines.Buffer(nil, maxBody)
	for lines.Scan() {
		var line struct {
			Event
			Error *Error `json:"error"`
		}
		if err := json.Unmarshal(lines.Bytes(), &line); err != nil {
			return Errorf(Failed, "read an event: %v", err)
		}
		if line.Error != nil {
			return line.Error
		}
		if err := each(line.Event); err != nil {
			return err
		}
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if err := lines.Err(); err != nil {
		return Errorf(Unreachable, "the agent stopped sending events: %v", err)
	}
	if filter.Follow {
		return Errorf(Unreachable, "the agent stopped sending events")
	}
	return nil
}
