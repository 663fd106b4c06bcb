package health

import (
	"fmt"
	"strings"

	"vmctl/node/api"
)

// IncidentText formats an incident for a terminal or a mail. width is passed to Names.
func IncidentText(incident api.Incident, width int) string {
	var text strings.Builder
	fmt.Fprintf(&text, "%s.\n", incident.Summary)

	row := func(label string, names []string) {
		if len(names) > 0 {
			fmt.Fprintf(&text, "  %-20s %3d  %s\n", label, len(names), Names(names, width))
		}
	}
	row("DOWN", incident.Down)
	row("may be down", incident.MayBeDown)
	row("failed over", incident.FailedOver)
	row("stopped, can start", incident.Startable)
	row("stopped, unavailable", incident.Unavailable)
	row("no replica", incident.WithoutReplica)
	row("no witness", incident.WithoutVote)

	for _, next := range incident.Next {
		fmt.Fprintf(&text, "  next: %s\n", next.Text)
	}
	return text.String()
}

// Names lists as many names as fit into width columns, at least one, and counts the rest. A width of 0 lists all.
func Names(names []string, width int) string {
	text := strings.Join(names, ", ")
	for shown := len(names) - 1; width > 0 && len(text) > width && shown > 0; shown-- {
		text = fmt.Sprintf("%s and %d more", strings.Join(names[:shown], ", "), len(names)-shown)
	}
	return text
}
