package site

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/events"
)

// Revoke also ends the host's notification targets, as far as the site can do without them, and lists the others.
func (m Membership) Revoke(ctx context.Context, options api.RevokeOptions) (api.Cluster, error) {
	view, revokeErr := m.ClusterManager.Revoke(ctx, options)
	node := options.Node
	if node == m.Site.Node || !m.Site.Peers.IsRevoked(node) { // the command can fail after its commit point
		return view, revokeErr
	}

	ended, remaining, err := m.Site.distrust(node)
	if err != nil {
		return view, fmt.Errorf("node %s is revoked, but its notification targets are still in force; repeat the command: %w", node, err)
	}
	m.Site.Refresh(context.WithoutCancel(ctx))

	if len(ended) > 0 {
		text := fmt.Sprintf("the other hosts no longer take these notification targets from node %s, because an intruder may have added them: %s. "+
			"List those that you need under `notify` in /etc/vmctl/vmctl.yaml, and restart the agent", node, namesOf(ended))
		m.Site.Journal.Record(events.Warning, "setting-replaced", "", text)
		view.Warnings = append(view.Warnings, text)
	}
	if len(remaining) > 0 {
		view.Exposed = append(view.Exposed, api.Exposure{
			Kind:   "notify-targets",
			What:   "the site's further events, which still go to the notification targets of its file: " + namesOf(remaining),
			Remedy: "list the targets that you trust under `notify` in /etc/vmctl/vmctl.yaml on this host, and restart its agent",
		})
	}
	return view, revokeErr
}

// distrust marks the record of a node's last host as revoked. Its webhooks and mail remain only if no present host names a target.
func (s *Service) distrust(node string) (ended, remaining events.NotifyConfig, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	_, others, err := s.settings.readHosts()
	if err != nil {
		return nil, nil, err
	}
	present := s.settings.file.Notify
	for _, host := range others {
		if !s.isGone(host) {
			present = present.Union(host.Notify)
		}
	}

	for _, host := range others {
		if host.Node != node || host.isReplaced() {
			continue
		}

		next := host
		next.IsRevoked = true
		if tellsSomebody(present) {
			next.Notify = nil
		}
		err := s.store(&host, next)
		if err != nil {
			return nil, nil, err
		}

		for _, target := range host.Notify {
			switch {
			case target.Syslog || slices.ContainsFunc(present, target.HasSameDestination):
			case slices.Contains(next.sharedNotify(), target):
				remaining = append(remaining, target)
			default:
				ended = append(ended, target)
			}
		}
	}
	return ended, remaining, nil
}

// silenceAfterRevocation describes the programs of revoked hosts, if this host tells nobody without them.
func (s *Service) silenceAfterRevocation(others []hostRecord) (problems []string) {
	if s.settings.HasOnlyOwnTargets() || tellsSomebody(s.settings.Notify()) {
		return nil
	}

	for _, host := range others {
		if host.IsRevoked && tellsSomebody(host.Notify) {
			problems = append(problems, fmt.Sprintf("this host notifies nobody, because it runs no program that the revoked host of node %s has named: %s; "+
				"list your targets under `notify` in /etc/vmctl/vmctl.yaml, and restart the agent", host.Node, namesOf(host.Notify)))
		}
	}
	return problems
}

func namesOf(targets events.NotifyConfig) string {
	var names []string
	for _, target := range targets {
		names = append(names, target.Name())
	}
	return strings.Join(names, ", ")
}
