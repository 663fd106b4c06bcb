package api

import (
	"context"
	"net/http"
)

// Monitoring holds the sections `notify` and `thresholds` that the hosts of a site share, with the keys of the config file.
// A response has WithheldPath in place of all but the host of a webhook. A request may repeat that for a target in force.
type Monitoring struct {
	Notify     []map[string]any `json:"notify,omitempty"`
	Thresholds map[string]any   `json:"thresholds,omitempty"`
}

// WithheldPath ends the URL of a webhook in Monitoring.
const WithheldPath = "/(withheld)"

// MonitoringChange replaces what earlier changes have set. The hosts' config files override it.
type MonitoringChange struct {
	Monitoring
	DryRun bool `json:"dry_run,omitempty"`
}

// MonitoringResult has the settings in force before and after a change.
type MonitoringResult struct {
	Before Monitoring `json:"before"`
	After  Monitoring `json:"after"`
	// Changed is also set if only a secret differs.
	Changed  bool     `json:"changed"`
	Warnings []string `json:"warnings,omitempty"`
}

// MonitoringManager reads and changes the site's notification targets and thresholds.
type MonitoringManager interface {
	Monitoring() (Monitoring, error)
	SetMonitoring(context.Context, MonitoringChange) (MonitoringResult, error)
}

func (b *Backend) showMonitoring(request) (Monitoring, error) { return b.Monitoring.Monitoring() }

func (b *Backend) setMonitoring(r request, in MonitoringChange) (MonitoringResult, error) {
	return b.Monitoring.SetMonitoring(r.Context(), in)
}

// Monitoring returns the site's notification targets and thresholds.
func (c *Client) Monitoring(ctx context.Context) (out Monitoring, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/monitoring", nil, &out)
}

// SetMonitoring sets the notification targets and thresholds that no host's config file names.
func (c *Client) SetMonitoring(ctx context.Context, change MonitoringChange) (out MonitoringResult, err error) {
	return out, c.call(ctx, http.MethodPut, "/v1/monitoring", change, &out)
}
