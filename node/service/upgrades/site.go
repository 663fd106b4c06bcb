package upgrades

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/ha/forecast"
	"vmctl/node/api"
	"vmctl/node/operation"
	"vmctl/node/upgrade"
	"vmctl/vm/specs"
)

const inspectTimeout = 30 * time.Second

func (s *Service) inspect(ctx context.Context, own upgrade.Progress) (upgrade.Site, api.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, inspectTimeout)
	defer cancel()
	status, err := s.agent.Status(ctx)
	alarms, alarmsErr := api.StandingAlarms(ctx, s.agent)
	jobs, jobsErr := s.agent.Jobs(ctx)
	site := judge(status, alarms, jobs, own.Guests)
	if err == nil && own.Step == upgrade.Rebooting { // a drained site is never PROTECTED, so the status does not tell
		var outcomes []api.FailoverPrediction
		outcomes, err = api.WhatIf(ctx, s.agent, s.Node)
		site.Dependent = dependentGuest(status, outcomes)
	}
	return site, status, cmp.Or(err, alarmsErr, jobsErr)
}

// dependentGuest says what the reboot of a drained host would do to a running guest, given the outcomes of its power cut.
func dependentGuest(status api.Status, outcomes []api.FailoverPrediction) string {
	for _, o := range outcomes {
		isRunning := slices.ContainsFunc(status.VMs, func(v api.VM) bool { return v.Name == o.VM && v.Run })
		if isRunning && (o.Lost || o.Fate == string(forecast.Halts)) {
			return fmt.Sprintf("%s needs node %s: %s", o.VM, status.Node.Name, o.Reason)
		}
	}
	return silencedGuest(status)
}

// silencedGuest names a guest that holds its output while it has no replica, or returns "".
func silencedGuest(status api.Status) string {
	for _, v := range status.VMs {
		if v.Run && v.Protection.Level == specs.ProtectFT && v.Protection.Degraded == specs.DegradedBlockOutput {
			return fmt.Sprintf("%s would send nothing while its partner reboots; first run `vmctl vm set %[1]s --degraded run`", v.Name)
		}
	}
	return ""
}

// awaitsOwnersDrain reports whether a displaced guest stays away until its owner's turn, whose drain brings it back. It could not
// resume on that host if it came back earlier, because an older QEMU may not load a newer one's state.
func awaitsOwnersDrain(v api.VM, node string) bool {
	return v.Owner > node && specs.Protection{Level: v.Protection.Level}.ResumesOnFailover()
}

// judge finds the reasons not to continue. formerGuests are those that this host owned before its drain.
func judge(status api.Status, alarms []api.NodeAlarms, jobs []api.Job, formerGuests []string) upgrade.Site {
	node := status.Node.Name
	site := upgrade.Site{IsDrained: status.Node.Maintenance, Unhealthy: clusterProblem(status.Cluster, alarms)}
	if !status.Protected && len(status.Risks) > 0 { // without a risk, no guest has a protection level
		site.Unprotected = "the site is not PROTECTED: " + status.Summary
	}
	for _, v := range status.VMs {
		if v.Owner == node && (v.Run || v.PID != 0) {
			site.Resident = v.Name + " runs on node " + node
		} else if v.Owner != node && slices.Contains(formerGuests, v.UUID) && !awaitsOwnersDrain(v, node) {
			site.Displaced = v.Name
		}
		if v.Arriving != nil || v.Filling != nil || v.Protection.Configured != "" {
			site.Job = v.Name + " is being migrated or restored"
		}
	}
	for _, job := range jobs {
		if job.Operation != (operation.Record{Kind: operation.Upgrade}).Noun() {
			site.Job = fmt.Sprintf("job %s (%s) is running", job.ID, job.Operation)
		}
	}
	return site
}

func clusterProblem(c *api.Cluster, alarms []api.NodeAlarms) string {
	if c == nil {
		return ""
	}
	for _, m := range c.Members {
		if !m.Reachable {
			return "node " + m.Name + " does not answer"
		} else if m.Name != c.Self && (m.State == api.MemberMaintenance || m.State == api.MemberDown) {
			return "node " + m.Name + " is out of service"
		}
	}
	if c.Witness != nil && !c.Witness.Reachable {
		return "the witness does not answer"
	}
	if c.Etcd != nil && c.Etcd.Problem != "" {
		return "etcd is not healthy: " + c.Etcd.Problem
	}
	for _, node := range alarms {
		for _, alarm := range node.Alarms {
			if strings.HasPrefix(alarm.Kind, "etcd-") || alarm.Kind == "witness-lost" {
				return fmt.Sprintf("node %s has the alarm %s", node.Node, alarm.Kind)
			}
		}
	}
	return ""
}
