package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/redact"
)

// isJSONOutput reports whether --output json is in effect.
func isJSONOutput(c *cli.Context) bool { return c.String("output") == "json" }

// printResult prints value as JSON with --output json. Otherwise it calls printTable to write the
// human-readable form.
func printResult(c *cli.Context, value any, printTable func(*tabwriter.Writer)) error {
	if isJSONOutput(c) {
		encoder := json.NewEncoder(c.App.Writer)
		encoder.SetIndent("", "  ")
		return encoder.Encode(value)
	}
	w := newTable(sanitizeOutput(c.App.Writer))
	printTable(w)
	return w.Flush()
}

// newTable returns a writer that aligns tab-separated columns.
func newTable(w io.Writer) *tabwriter.Writer { return tabwriter.NewWriter(w, 0, 4, 2, ' ', 0) }

// printWarnings prints warnings to standard error, without secrets or control characters.
func printWarnings(c *cli.Context, warnings ...string) {
	for _, text := range warnings {
		fmt.Fprintf(sanitizeOutput(c.App.ErrWriter), "vmctl: warning: %s\n", redact.Text(text))
	}
}

// pluralize formats a count with its noun, such as "1 guest" or "2 guests".
func pluralize(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// lastSeenText formats how long ago a node or the witness was last seen. A nil value means
// never.
func lastSeenText(seconds *float64) string {
	if seconds == nil {
		return "never seen"
	}
	return "last seen " + formatAgo(seconds)
}

// formatAgo formats an age, such as "1.5 s ago". A nil value means never.
func formatAgo(seconds *float64) string {
	if seconds == nil {
		return "never"
	}
	return formatSeconds(*seconds) + " ago"
}

// formatSeconds formats a duration for display.
func formatSeconds(seconds float64) string {
	if seconds < 10 {
		return fmt.Sprintf("%.1f s", seconds)
	}
	return (time.Duration(seconds) * time.Second).String()
}

// formatBytes formats a size with binary units. A difference of two counters can be negative for a moment.
func formatBytes(n int64) string { return humanize.IBytes(uint64(max(n, 0))) }

// ifElse returns yes if b is true, and no otherwise.
func ifElse(b bool, yes, no string) string {
	if b {
		return yes
	}
	return no
}

// formatProgress formats the progress of a long operation, with its rate and the time left if they
// are known.
func formatProgress(done float64, bytesPerSecond int64, remainingSeconds float64) string {
	text := fmt.Sprintf("%.0f %%", 100*done)
	if bytesPerSecond > 0 {
		text += fmt.Sprintf(", %s/s", formatBytes(bytesPerSecond))
	}
	return text + remainingText(remainingSeconds)
}

// remainingText formats the time left, to be appended to a progress text. It returns "" if the time
// is not known.
func remainingText(seconds float64) string {
	if seconds <= 0 {
		return ""
	}
	return ", " + formatSeconds(seconds) + " left"
}

// reasonSuffix returns ": " followed by reason, or "" if reason is empty.
func reasonSuffix(reason string) string {
	if reason == "" {
		return ""
	}
	return ": " + reason
}

// maxCellLength is the number of characters that a free text may take in a list.
const maxCellLength = 60

// shortCell is tableCell for a free text in a list, where one long text would widen every row.
func shortCell(text string) string {
	cell := []rune(tableCell(text))
	if len(cell) <= maxCellLength {
		return string(cell)
	}
	return string(cell[:maxCellLength-1]) + "…"
}

// formatRuns formats the times of a schedule. It names the zone, because the site may be in another.
func formatRuns(runs []api.Time) string {
	var texts []string
	for _, run := range runs {
		texts = append(texts, run.Local().Format("Mon 2006-01-02 15:04 MST"))
	}
	return strings.Join(texts, ", ")
}
