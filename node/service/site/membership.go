package site

import (
	"context"
	"fmt"
	"slices"

	"vmctl/node/api"
	"vmctl/node/events"
)

// Membership adds what the site remembers to the commands that change its members.
type Membership struct {
	api.ClusterManager
	Site *Service
}

// Init publishes the founder's settings before another host can join.
func (m Membership) Init(ctx context.Context, name string) (api.Cluster, error) {
	view, err := m.ClusterManager.Init(ctx, name)
	if err == nil {
		m.Site.Refresh(ctx)
	}
	return view, err
}

// Join tells the new host what it lacks.
func (m Membership) Join(ctx context.Context, addr, token string, allowUnencrypted bool) (api.Cluster, error) {
	view, err := m.ClusterManager.Join(ctx, addr, token, allowUnencrypted)
	if err != nil {
		return view, err
	}

	if lacks := m.Site.Refresh(ctx); lacks != "" {
		view.Warnings = append(view.Warnings, lacks)
	}
	return view, nil
}

// LeaveWarnings adds what ends at once in any case.
func (m Membership) LeaveWarnings() ([]string, error) {
	warnings, err := m.ClusterManager.LeaveWarnings()
	if len(m.Site.settings.Notify()) > 0 {
		warnings = append(warnings, "this node no longer notifies the targets that only the other hosts have named")
	}
	return warnings, err
}

// Leave ends the notifications to the targets that only the other hosts have named.
func (m Membership) Leave(ctx context.Context) error {
	before := m.Site.settings.Notify()
	err := m.ClusterManager.Leave(ctx)
	m.Site.Refresh(context.WithoutCancel(ctx)) // the command can fail after its commit point

	ended := slices.DeleteFunc(slices.Clone(before), func(target events.NotifyTarget) bool {
		return slices.ContainsFunc(m.Site.settings.Notify(), target.HasSameDestination)
	})
	if len(ended) > 0 {
		m.Site.Journal.Record(events.Warning, "setting-replaced", "", "this node no longer notifies the targets of the cluster that it has left: "+
			namesOf(ended)+". List those that you need under `notify` in /etc/vmctl/vmctl.yaml, and restart the agent")
	}
	return err
}

// RemoveNode says what a replacement of a dead host needs, so that it can be prepared before it gets replicas.
func (m Membership) RemoveNode(ctx context.Context, node string, confirmOff bool) (api.Cluster, error) {
	view, err := m.ClusterManager.RemoveNode(ctx, node, confirmOff)
	if err != nil || !confirmOff {
		return view, err
	}

	_, others, _ := m.Site.settings.readHosts() // the node is removed, whatever the site remembers
	var needs inventory
	for _, host := range others {
		if host.Node == node {
			needs = append(needs, host.Inventory.without(needs)...)
		}
	}
	if len(needs) > 0 {
		view.Warnings = append(view.Warnings, fmt.Sprintf("a new host for node %s needs, before it joins: %v", node, needs))
	}
	return view, nil
}
