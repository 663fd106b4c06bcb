package remote

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/availability"
)

// SiteReport has a site's report, or else the reason why it has given none.
type SiteReport struct {
	Name   string               `json:"name"`
	Report *availability.Report `json:"report,omitempty"`
	Error  string               `json:"error,omitempty"`
}

// Reports asks all sites at once, and returns their answers in the order of their names, within timeout.
func (s Store) Reports(ctx context.Context, query availability.Query, timeout time.Duration) ([]SiteReport, error) {
	names, err := s.Names()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	reports := make([]SiteReport, len(names))
	var asking sync.WaitGroup
	for i, name := range names {
		asking.Go(func() {
			report, err := s.askForReport(ctx, name, query)
			switch {
			case errors.Is(err, context.DeadlineExceeded):
				reports[i] = SiteReport{Name: name, Error: fmt.Sprintf("no answer within %v", timeout)}
			case err != nil:
				reports[i] = SiteReport{Name: name, Error: api.AsError(err).Message}
			default:
				reports[i] = SiteReport{Name: name, Report: &report}
			}
		})
	}
	asking.Wait()
	return reports, err
}

func (s Store) askForReport(ctx context.Context, name string, query availability.Query) (availability.Report, error) {
	site, err := s.Get(name)
	if err != nil {
		return availability.Report{}, err
	}

	client := site.Client()
	defer client.Close()
	return client.Report(ctx, query)
}
