package api

import (
	"context"
	"net/http"
)

// SupportReport holds one node's diagnostics, without secrets.
type SupportReport struct {
	Files map[string]string `json:"files"` // content by relative path
}

func (b *Backend) showSupportReport(r request) (SupportReport, error) {
	return b.Support.SupportReport(r.Context()), nil
}

// SupportReport returns the node's diagnostics.
func (c *Client) SupportReport(ctx context.Context) (out SupportReport, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/node/support", nil, &out)
}

// Finding is the result of one check of a host.
type Finding struct {
	Grade   string `json:"grade"`
	Subject string `json:"subject"`
	Found   string `json:"found"`
	Advice  string `json:"advice,omitempty"`
}

func (b *Backend) examineHost(r request) ([]Finding, error) {
	withCluster := r.flag("cluster")
	findings := b.Support.ExamineHost(r.Context())
	if !withCluster {
		return findings, nil
	}

	more, err := b.Support.ExamineCluster(r.Context())
	return append(findings, more...), err
}

// ExamineHost checks whether the node's host can run guests.
func (c *Client) ExamineHost(ctx context.Context) (out []Finding, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/node/doctor", nil, &out)
}

func (b *Backend) listBridges(request) ([]string, error) {
	return b.Support.Bridges()
}
