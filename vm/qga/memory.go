package qga

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
)

// MemoryUsedFraction returns the fraction of a Linux guest's memory that is in use: 1 -
// MemAvailable/MemTotal.
func (c *Client) MemoryUsedFraction(ctx context.Context) (float64, error) {
	const path, maxBytes = "/proc/meminfo", 512
	var handle int64
	if err := c.execute(ctx, "guest-file-open", map[string]any{"path": path, "mode": "r"}, &handle); err != nil {
		return 0, err
	}
	var read struct {
		Text []byte `json:"buf-b64"`
	}
	err := c.execute(ctx, "guest-file-read", map[string]any{"handle": handle, "count": maxBytes}, &read)
	if err := errors.Join(err, c.execute(ctx, "guest-file-close", map[string]any{"handle": handle}, nil)); err != nil {
		return 0, err
	}
	sizes := map[string]float64{}
	for line := range strings.Lines(string(read.Text)) {
		if name, rest, ok := strings.Cut(line, ":"); ok {
			sizes[name], _ = strconv.ParseFloat(strings.TrimSuffix(strings.TrimSpace(rest), " kB"), 64)
		}
	}
	total, available := sizes["MemTotal"], sizes["MemAvailable"]
	if !(total > 0 && available >= 0 && available <= total) || !strings.Contains(string(read.Text), "MemAvailable:") {
		return 0, fmt.Errorf("%w: the guest's %s has no valid MemTotal and MemAvailable", errProtocol, path)
	}
	return 1 - available/total, nil
}
