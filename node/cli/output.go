package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/user"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/redact"
)

// agentClient returns a client for the agent at --socket, or the one that --remote and --node select.
func agentClient(c *cli.Context) *api.Client {
	if selected, ok := c.App.Metadata[clientKey].(*api.Client); ok {
		return new(*selected)
	}
	client := api.NewClient(c.String("socket"))
	client.Caller.SudoUser = cmp.Or(os.Getenv("SUDO_USER"), os.Getenv("DOAS_USER"))
	if u, err := user.LookupId(strconv.Itoa(os.Geteuid())); err == nil { // send the user name too, because an older agent does not look it up before it forwards a request to the peer
		client.Caller.User = u.Username
	}
	return client
}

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

// formatBytes formats a size with binary units.
func formatBytes(n int64) string {
	const unit = 1024
	if n < unit {
		return fmt.Sprintf("%d B", n)
	}
	value, suffix := float64(n), ""
	for _, suffix = range []string{"KiB", "MiB", "GiB", "TiB"} {
		if value /= unit; value < unit {
			break
		}
	}
	return fmt.Sprintf("%.1f %s", value, suffix)
}

// ifElse returns yes if b is true, and no otherwise.
func ifElse(b bool, yes, no string) string {
	if b {
		return yes
	}
	return no
}

// resyncProgressText formats the progress of a replica's resync, verification or seed, to be
// appended to the replica's state. It returns "" if none is running.
func resyncProgressText(r *api.Replica) string {
	if s := r.Seed; r.State == "synced" && s != nil {
		return ", copying to " + s.Node + " " + formatProgress(s.Progress, 0, s.RemainingSeconds)
	}
	if v := r.Verifying; r.State == "synced" && v != nil {
		return ", verifying " + formatProgress(v.Progress(), v.BytesPerSecond, v.RemainingSeconds)
	}
	if r.State != "resync" {
		return ""
	}
	if r.Bootable {
		return " of memory"
	}
	var rate int64
	if r.Resync != nil {
		rate = r.Resync.BytesPerSecond
	}
	return " " + formatProgress(r.Progress, rate, r.RemainingSeconds)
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

// protectionText summarizes a guest's protection level and the current state of its replication.
func protectionText(v api.VM) string {
	if f := v.Filling; v.Protection.Level == "none" && f != nil && f.Protection != "" {
		return fmt.Sprintf("none, %s once its disks are restored (%.0f %%)", f.Protection, 100*f.Progress)
	}
	if v.Protection.Level == "none" {
		return "none"
	}
	parts := []string{v.Protection.Level}
	isBorrowed := v.Protection.Configured != ""
	if isBorrowed {
		parts = []string{v.Protection.Configured, "migrating"}
	}
	if v.Replica != nil && v.Replica.State == "none" { // "none" alone would read as a protection level
		parts = append(parts, "no usable replica"+resyncProgressText(v.Replica))
	} else if v.Replica != nil {
		parts = append(parts, v.Replica.State+resyncProgressText(v.Replica))
	}
	if v.Covered() == "restart" && v.Protection.Resumes() && !isBorrowed {
		parts = append(parts, "now only restart")
	}
	if v.RPOSeconds != nil && !isBorrowed {
		parts = append(parts, fmt.Sprintf("RPO %s", formatSeconds(*v.RPOSeconds)))
	}
	if p := v.Protection; p.Level == "ft" && p.Degraded == "hold" && v.State == "running" && v.Replica != nil && v.Replica.State != "synced" {
		parts = append(parts, "SILENT (--degraded hold)")
	} else if o := p.Output; o != nil && o.P99MS == 0 && o.DroppedBytes == 0 {
		parts = append(parts, "output buffered (nothing sent yet)")
	} else if o != nil {
		parts = append(parts, fmt.Sprintf("output buffered for %.0f ms (p99 %.0f ms)", o.MedianMS, o.P99MS))
		if o.DroppedBytes > 0 {
			parts = append(parts, formatBytes(o.DroppedBytes)+" dropped")
		}
	}
	if p := v.Protection; p.FastFailoverInForce {
		parts = append(parts, "fast failover")
	} else if p.FastFailoverReason != "" && p.Level == "ft" && v.State == "running" {
		parts = append(parts, "no fast failover ("+p.FastFailoverReason+")")
	}
	return strings.Join(parts, ", ")
}
