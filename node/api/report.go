package api

import (
	"context"
	"errors"
	"iter"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"vmctl/node/availability"
)

// DefaultReportPeriod is the time that a report covers unless it is told otherwise.
const DefaultReportPeriod = 30 * 24 * time.Hour

// HistoryReporter reads this node's copy of the site's history.
type HistoryReporter interface {
	// Report returns the availability of all guests. Without query.Until, it ends now.
	Report(ctx context.Context, query availability.Query) (availability.Report, error)
	// AuditEvents yields the audit events of all present and former nodes that match filter.VM and filter.Since.
	AuditEvents(ctx context.Context, filter EventFilter) iter.Seq2[Event, error]
}

// time parses a query parameter. It returns the zero Time if the parameter is absent.
func (r request) time(name string) (time.Time, error) {
	text := r.query(name)
	if text == "" {
		return time.Time{}, nil
	}
	parsed, err := time.Parse(time.RFC3339, text)
	if err != nil {
		return parsed, Errorf(Usage, "%s: %q is not an RFC 3339 time", name, text)
	}
	return parsed, nil
}

func (b *Backend) showReport(r request) (none availability.Report, _ error) {
	since, err := r.time("since")
	if err != nil {
		return none, err
	}
	until, err := r.time("until")
	if err != nil {
		return none, err
	}
	slices, err := r.count("slices")
	if err != nil {
		return none, err
	}

	end := time.Now()
	if !until.IsZero() && until.Before(end) {
		end = until
	}
	if since.IsZero() {
		since = end.Add(-DefaultReportPeriod)
	}
	switch {
	case !since.Before(end):
		return none, Errorf(Usage, "since: %s is not before the report's end, %s", since.Format(time.RFC3339), end.Format(time.RFC3339))
	case slices > availability.MaxSlices:
		return none, Errorf(Usage, "slices: use at most %d", availability.MaxSlices)
	}
	return b.History.Report(r.Context(), availability.Query{Since: since, Until: until, Slices: int(slices)})
}

// Report returns the availability of all guests. The zero values of query select the last DefaultReportPeriod.
func (c *Client) Report(ctx context.Context, query availability.Query) (report availability.Report, err error) {
	values := url.Values{"slices": {strconv.Itoa(query.Slices)}}
	if !query.Since.IsZero() {
		values.Set("since", query.Since.Format(time.RFC3339))
	}
	if !query.Until.IsZero() {
		values.Set("until", query.Until.Format(time.RFC3339))
	}
	err = c.call(ctx, http.MethodGet, "/v1/report?"+values.Encode(), nil, &report)
	if refusal, ok := errors.AsType[*Error](err); ok && refusal.Code == NotFound && refusal.Hint == "" { // only the route can be missing
		return report, refusal.WithHint("The agent is older than this command. Upgrade its host; `vmctl node ls` shows the versions.")
	}
	return report, err
}
