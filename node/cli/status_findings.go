package cli

import (
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/service/status"
	"vmctl/vm/parse"
)

// statusFinding is a line of the status about something that is amiss.
type statusFinding struct {
	label, subject, text string

	kind       string // findings with the same label and kind share a line in a brief status
	ofIncident bool
}

// findingsOf returns the findings, the most urgent first.
func findingsOf(s api.Status) []statusFinding {
	var list []statusFinding
	for _, alarm := range s.Alarms {
		subject := strings.TrimSpace(alarm.Kind + " " + alarm.VM)
		text := alarm.Text
		if alarm.Node != s.Node.Name {
			text = "on " + alarm.Node + ": " + text
		}
		list = append(list, statusFinding{label: "alarm", subject: subject, text: text, kind: alarm.Kind, ofIncident: alarm.Incident != ""})
	}
	for _, node := range s.AlarmsUnknown {
		list = append(list, statusFinding{label: "alarms", subject: "unknown", text: unknownAlarmsText(node)})
	}
	for _, risk := range s.Risks {
		if !risk.InSummary {
			list = append(list, statusFinding{label: "at risk", subject: risk.VM, text: risk.Reason, kind: risk.Reason, ofIncident: risk.Incident != ""})
		}
	}

	for _, v := range s.VMs {
		list = append(list, guestFindings(s, v)...)
	}

	for _, target := range s.Node.Notify {
		if target.Waiting > 0 || target.Lost > 0 || target.Failing != nil {
			list = append(list, statusFinding{label: "notifies", text: notifyText(target), kind: target.Target})
		}
	}
	for _, text := range status.CPUOvercommitWarnings(s.Cluster) {
		list = append(list, statusFinding{label: "CPUs", text: text})
	}
	return list
}

func guestFindings(s api.Status, v api.VM) []statusFinding {
	var list []statusFinding
	if v.Run && v.Reason != "" && !isReasonShown(s, v) {
		list = append(list, statusFinding{label: "guest", subject: v.Name, text: v.Reason, kind: v.Reason})
	}
	if v.Protection.Strain != "" {
		list = append(list, statusFinding{label: "guest", subject: v.Name, text: v.Protection.Strain})
	}
	for _, kept := range v.Kept {
		if !kept.ReplicaComplete { // the others follow every power cut, and vmctl prunes them
			list = append(list, statusFinding{label: "diverged", subject: v.Name, text: divergedDisksText(kept)})
		}
	}
	return list
}

// isReasonShown reports whether a risk or an alarm already says why a guest does not run.
func isReasonShown(s api.Status, v api.VM) bool {
	hasRisk := slices.ContainsFunc(s.Risks, func(risk api.FailoverPrediction) bool { return risk.VM == v.Name })
	hasFailed := slices.ContainsFunc(s.Alarms, func(alarm api.SiteAlarm) bool { return alarm.VM == v.Name && alarm.Kind == "guest-failed" })
	return hasFailed || (hasRisk && (v.State == "stopped" || v.State == api.StateFrozen))
}

// groupFindings leaves out what an incident explains, and keeps one short line for each kind.
func groupFindings(all []statusFinding) []statusFinding {
	var groups []statusFinding
	counts := map[[2]string]int{}
	for _, f := range all {
		if f.ofIncident {
			continue
		}
		key := [2]string{f.label, f.kind}
		if counts[key] == 0 {
			groups = append(groups, f)
		}
		counts[key]++
	}

	for i, f := range groups {
		groups[i].text = parse.ElideMiddle(oneLine(f.text), findingWidth)
		others := counts[[2]string{f.label, f.kind}] - 1
		if others > 0 {
			groups[i].text += fmt.Sprintf(" (and %d more)", others)
		}
	}
	return groups
}

func oneLine(text string) string { return strings.Join(strings.Fields(text), " ") }
