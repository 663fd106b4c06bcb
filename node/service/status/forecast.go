package status

import (
	"context"
	"slices"
	"strings"

	"vmctl/ha/forecast"
	"vmctl/node/api"
)

// judge adds the verdict to a status that has the cluster and the guests.
func (s *Service) judge(status *api.Status) {
	verdict := s.site(status.Cluster, status.VMs).Judge()
	status.Protected, status.Summary = verdict.Protected, verdict.Summary
	for _, risk := range verdict.Risks {
		status.Risks = append(status.Risks, viewOutcome(risk, status.Cluster))
	}
	if verdict.QuotesFirstRisk {
		status.Risks[0].InSummary = true
	}
}

// Without implements api.StatusReporter.
func (s *Service) Without(ctx context.Context, failed string) ([]api.FailoverPrediction, error) {
	var cluster *api.Cluster
	if view, err := s.reporter.Cluster(ctx); err == nil {
		cluster = &view
	}
	failure, err := parseFailure(failed, s.Node, cluster)
	if err != nil {
		return nil, err
	}
	site := s.site(cluster, s.viewer.viewWithOwners(ctx, s.Guests.List(), s.viewer.RemoteVMs(ctx)))
	list := []api.FailoverPrediction{}
	for _, o := range site.Without(failure) {
		list = append(list, viewOutcome(o, cluster))
	}
	return list, nil
}

// parseFailure parses NODE, PART:NODE, or the name of the witness. cluster is nil on a standalone node.
func parseFailure(text, self string, cluster *api.Cluster) (f forecast.Failure, _ error) {
	part, node, hasPart := strings.Cut(text, ":")
	if !hasPart {
		part, node = api.FailurePower, text
	}
	if !slices.Contains([]string{api.FailurePower, api.FailureUplink, api.FailureDisk, api.FailureLink}, part) {
		return f, api.Errorf(api.Usage, "unknown failure %q: use %s, %s, %s or %s", part, api.FailurePower, api.FailureUplink, api.FailureDisk, api.FailureLink)
	}
	if cluster == nil {
		cluster = &api.Cluster{}
	}
	switch _, isMember := memberOf(cluster, node); {
	case isMember || node == self:
		return forecast.Failure{Part: forecast.Part(part), Host: node}, nil
	case hasPart:
		return f, api.Errorf(api.NotFound, "%q is not a node of this cluster", node).WithHint("See `vmctl cluster status`.")
	case cluster.Witness != nil && (node == "witness" || node == cluster.Witness.Name):
		return forecast.Failure{Part: forecast.Witness}, nil
	}
	return f, api.Errorf(api.NotFound, "%q is neither a node nor the witness of this cluster", node).WithHint("See `vmctl cluster status`.")
}

// formatFailure is the inverse of parseFailure.
func formatFailure(f forecast.Failure) string {
	switch f.Part {
	case forecast.Witness:
		return "witness"
	case forecast.Power:
		return f.Host
	}
	return string(f.Part) + ":" + f.Host
}

func viewOutcome(o forecast.Outcome, cluster *api.Cluster) api.FailoverPrediction {
	view := api.FailoverPrediction{VM: o.Guest, Failure: formatFailure(o.Failure), Fate: string(o.Fate), Node: o.Host, Reason: o.Reason, Lost: o.Lost}
	if cluster != nil && o.Failure.Part == forecast.Power && (o.Fate == forecast.Boots || o.Fate == forecast.Resumes) {
		view.Seconds = cluster.TakeoverSeconds
	}
	return view
}
