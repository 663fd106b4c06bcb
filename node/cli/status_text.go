package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"vmctl/node/api"
	"vmctl/node/api/health"
)

const (
	screenLines = 23 // of a terminal, without its prompt
	// fewGuests is the size of a site whose status is never shortened.
	fewGuests = 5
	// A brief status shows at least minFindings lines of findings, and counts the healthy peers if there are more than fewPeers.
	minFindings = 3
	fewPeers    = 3

	namesWidth   = 52
	findingWidth = 90
)

// printStatus prints all details if they fit a screen, and otherwise a brief form.
func printStatus(w *tabwriter.Writer, s api.Status) {
	var full strings.Builder
	table := newTable(&full)
	printFullStatus(table, s)
	_ = table.Flush() // a strings.Builder does not fail

	if len(s.VMs)+len(s.DR) <= fewGuests || strings.Count(full.String(), "\n") <= screenLines {
		fmt.Fprint(w, full.String())
		return
	}
	printBriefStatus(w, s)
}

func printFullStatus(w *tabwriter.Writer, s api.Status) {
	printVerdict(w, s, 0)
	printPromotionAdvice(w, promotionsOf(s)...)
	printStatusHosts(w, s, false)

	for _, f := range findingsOf(s) {
		fmt.Fprintf(w, "%s\t%s\t%s\n", f.label, f.subject, f.text)
	}
	if len(s.VMs) > 0 {
		fmt.Fprintln(w)
		printVMTable(w, s.VMs)
	}
	if len(s.DR) > 0 {
		fmt.Fprintln(w)
		printCopies(w, s.DR)
	}
}

func printBriefStatus(w io.Writer, s api.Status) {
	var head strings.Builder
	printVerdict(&head, s, namesWidth)
	printFirstPromotion(&head, promotionsOf(s))
	printStatusHosts(&head, s, true)
	printCounts(&head, s)
	fmt.Fprint(w, head.String())

	findings := groupFindings(findingsOf(s))
	room := max(minFindings, screenLines-strings.Count(head.String(), "\n")-1)
	for _, f := range findings[:min(room, len(findings))] {
		fmt.Fprintf(w, "%s\t%s\t%s\n", f.label, f.subject, f.text)
	}

	if len(findings) > room {
		fmt.Fprintf(w, "%s not shown. ", pluralize(len(findings)-room, "more line"))
	}
	fmt.Fprintf(w, "Details: `vmctl status --all`, `vmctl vm ls`, `vmctl alarm ls` (%s).\n", pluralize(len(s.Alarms), "alarm"))
}

func printVerdict(w io.Writer, s api.Status, width int) {
	fmt.Fprintf(w, "%s %s\n\n", ifElse(s.Protected, "PROTECTED:", "NOT PROTECTED:"), s.Summary)
	for _, incident := range s.Incidents {
		fmt.Fprintln(w, health.IncidentText(incident, width))
	}
}

// promotionsOf returns the advice for the guests that should run, and then that for the stopped ones.
func promotionsOf(s api.Status) []api.ManualFailoverAdvice {
	var urgent, stopped []api.ManualFailoverAdvice
	for _, v := range s.VMs {
		switch {
		case v.Promote == nil:
		case v.Run:
			urgent = append(urgent, *v.Promote)
		default:
			stopped = append(stopped, *v.Promote)
		}
	}
	return append(urgent, stopped...)
}

// printFirstPromotion keeps every warning of the advice, and saves its blank lines.
func printFirstPromotion(w io.Writer, promotions []api.ManualFailoverAdvice) {
	if len(promotions) == 0 {
		return
	}

	var advice strings.Builder
	printPromotionAdvice(&advice, promotions[0])
	fmt.Fprint(w, strings.ReplaceAll(advice.String(), "\n\n", "\n"))
	if len(promotions) > 1 {
		fmt.Fprintf(w, "`vmctl status --all` has the commands for %s.\n", pluralize(len(promotions)-1, "more guest"))
	}
}

func printStatusHosts(w io.Writer, s api.Status, isBrief bool) {
	fmt.Fprintf(w, "node\t%s\t%s%s, QEMU %s, %s\n",
		s.Node.Name, ifElse(s.Node.Maintenance, "in maintenance, ", ""), s.Node.Accel, s.Node.QEMU, pluralize(s.Node.Guests, "guest"))
	if s.Cluster == nil {
		return
	}

	countsPeers := isBrief && len(s.Cluster.Members)-1 > fewPeers
	var healthy []string
	for _, m := range s.Cluster.Members {
		switch {
		case m.Name == s.Cluster.Self:
		case countsPeers && m.Reachable && m.State == api.MemberInService:
			healthy = append(healthy, m.Name)
		default:
			fmt.Fprintf(w, "node\t%s\t%s, %s\n", m.Name, peerText(m), lastSeenText(m.SeenAgo))
		}
	}
	if len(healthy) > 0 {
		fmt.Fprintf(w, "nodes\t%d\treachable: %s\n", len(healthy), health.Names(healthy, namesWidth))
	}

	if witness := s.Cluster.Witness; witness != nil {
		fmt.Fprintf(w, "witness\t%s\t%s, %s\n", witness.Addr, ifElse(witness.Reachable, "reachable", "NOT REACHABLE"), lastSeenText(witness.SeenAgo))
	}
}

// printCounts stands in for the tables of guests and copies. It names the guests that are down outside an incident.
func printCounts(w io.Writer, s api.Status) {
	counts := map[string]int{}
	var down []string
	for _, v := range s.VMs {
		counts[v.Health]++
		isNamed := slices.ContainsFunc(s.Incidents, func(incident api.Incident) bool {
			return slices.Contains(incident.Down, v.Name) || slices.Contains(incident.MayBeDown, v.Name)
		})
		if !isNamed && (v.Health == api.GuestDown || v.Health == api.GuestMayBeDown) {
			down = append(down, v.Name)
		}
	}

	var parts []string
	for _, state := range []string{api.GuestRunning, api.GuestStarting, api.GuestPaused, api.GuestStopped, api.GuestMayBeDown, api.GuestDown} {
		if counts[state] > 0 {
			parts = append(parts, fmt.Sprintf("%d %s", counts[state], strings.ReplaceAll(state, "-", " ")))
		}
	}
	fmt.Fprintf(w, "guests\t%d\t%s\n", len(s.VMs), strings.Join(parts, ", "))

	if len(down) > 0 {
		fmt.Fprintf(w, "down\t%d\t%s\n", len(down), health.Names(down, namesWidth))
	}
	if len(s.DR) > 0 {
		fmt.Fprintf(w, "copies\t%d\tbetween sites; see `vmctl dr status`\n", len(s.DR))
	}
}
