package api

import (
	"context"
	"net/http"
)

// SelftestReport is the progress or the result of one node's self-test.
type SelftestReport struct {
	Node    string          `json:"node"`
	Time    Time            `json:"time"`
	Guest   string          `json:"guest,omitempty"`   // the name of the temporary guest
	Phase   string          `json:"phase"`             // the subject of the current check, or "done"
	Verdict string          `json:"verdict,omitempty"` // ok, warning or failed, once it is done
	Checks  []SelftestCheck `json:"checks"`
}

// SelftestDone is the final value of SelftestReport.Phase.
const SelftestDone = "done"

// SelftestCheck is the result of one check.
type SelftestCheck struct {
	Grade        string  `json:"grade"`
	Subject      string  `json:"subject"`
	Found        string  `json:"found"`
	Milliseconds float64 `json:"milliseconds,omitempty"` // the measured time, if the check has one
	Advice       string  `json:"advice,omitempty"`
}

// Values of SelftestCheck.Grade.
const (
	GradeOK      = "ok"
	GradeWarning = "warning"
	GradeSkipped = "skipped"
	GradeFailed  = "failed"
)

func (b *Backend) selftest(r request, _ empty, onProgress func(SelftestReport)) (SelftestReport, error) {
	return b.Selftester.Selftest(r.Context(), onProgress)
}

func (b *Backend) showSelftest(r request) (SelftestReport, error) {
	return b.Selftester.LastSelftest(r.Context())
}

// Selftest tests the node, and calls onProgress before and after each check.
func (c *Client) Selftest(ctx context.Context, onProgress func(SelftestReport) error) (SelftestReport, error) {
	last, err := streamCall(ctx, c, "/v1/node/selftest", "the self-test", nil, onProgress)
	if err == nil && last.Phase != SelftestDone {
		err = Errorf(Unreachable, "the agent stopped reporting the progress of the self-test")
	}
	return last, err
}

// LastSelftest returns the node's last complete report.
func (c *Client) LastSelftest(ctx context.Context) (out SelftestReport, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/node/selftest", nil, &out)
}

// DrillOptions holds the parameters of a rehearsed failover.
type DrillOptions struct {
	// Abrupt takes no last checkpoint, so the guest loses what its protection level allows.
	Abrupt bool `json:"abrupt"`
}

// Drill is the result of a rehearsed failover.
type Drill struct {
	VM              string  `json:"vm"`
	From            string  `json:"from"`
	To              string  `json:"to"`
	Booted          bool    `json:"booted"`           // the guest has lost its memory
	DowntimeSeconds float64 `json:"downtime_seconds"` // from the cut until its vCPUs ran on To
}

func (b *Backend) drill(r request, options DrillOptions) (Drill, error) {
	return b.Drill(r.Context(), r.guest(), options)
}

// Drill rehearses a failover of a guest, which then runs on its former partner.
func (c *Client) Drill(ctx context.Context, guestName string, options DrillOptions) (out Drill, err error) {
	return out, c.callVM(ctx, http.MethodPost, "ha", guestName, "/drill", options, &out)
}
