package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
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

// agentClient returns a client for the agent at --socket.
func Client(c *cli.Context) *api.Client {
	client := api.NewClient(c.String("socket"))
	client.Caller.SudoUser = cmp.Or(os.Getenv("SUDO_USER"), os.Getenv("DOAS_USER"))
	if u, err := user.LookupId(strconv.Itoa(os.Geteuid())); err == nil { // for the peer, in case the local agent is too old to ask the kernel
		client.Caller.User = u.Username
	}
	return client
}

// isJSONOutput reports whether --output json is in effect.
func AsJSON(c *cli.Context) bool { return c.String("output") == "json" }

// printResult prints value as JSON with --output json. Otherwise it calls printTable to write the
// human-readable form.
func Show(c *cli.Context, value any, people func(*tabwriter.Writer)) error {
	if AsJSON(c) {
		encoder := json.NewEncoder(c.App.Writer)
		encoder.SetIndent("", "  ")
		return encoder.Encode(value)
	}
	w := tabwriter.NewWriter(Harmless(c.App.Writer), 0, 4, 2, ' ', 0)
	people(w)
	return w.Flush()
}

// printVMWarnings prints the warnings that the agent returned with a guest to standard error.
func Warn(c *cli.Context, v api.VM) {
	for _, text := range v.Warnings {
		fmt.Fprintf(Harmless(c.App.ErrWriter), "vmctl: warning: %s\n", redact.Text(text))
	}
}

// pluralize formats a count with its noun, such as "1 guest" or "2 guests".
func Count(n int, thing string) string {
	if n == 1 {
		return "1 " + thing
	}
	return fmt.Sprintf("%d %ss", n, thing)
}

// lastSeenText formats how long ago a node or the witness was last heard from. A nil value means
// never.
func Heard(seconds *float64) string {
	if seconds == nil {
		return "never heard"
	}
	return "heard " + Ago(seconds)
}

// formatAgo formats an age, such as "1.5 s ago". A nil value means never.
func Ago(seconds *float64) string {
	if seconds == nil {
		return "never"
	}
	return Since(*seconds) + " ago"
}

// formatSeconds formats a duration for display.
func Since(seconds float64) string {
	if seconds < 10 {
		return fmt.Sprintf("%.1f s", seconds)
	}
	return (time.Duration(seconds) * time.Second).String()
}

// formatBytes formats a size with binary units.
func Bytes(n int64) string {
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
func YesNo(b bool, yes, no string) string {
	if b {
		return yes
	}
	return no
}

// resyncProgressText formats the progress of a replica's resync or verification, to be appended to
// the replica's state. It returns "" if neither is running.
func Resync(r *api.Replica) string {
	if v := r.Verifying; r.State == "synced" && v != nil {
		return ", verifying " + Progress(v.Progress(), v.BytesPerSecond, v.RemainingSeconds)
	}
	if r.State != "resync" {
		return ""
	}
	var rate int64
	if r.Resync != nil {
		rate = r.Resync.BytesPerSecond
	}
	return " " + Progress(r.Progress, rate, r.RemainingSeconds)
}

// formatProgress formats the progress of a long operation, with its rate and the time left if they
// are known.
func Progress(done float64, bytesPerSecond int64, remainingSeconds float64) string {
	text := fmt.Sprintf("%.0f %%", 100*done)
	if bytesPerSecond > 0 {
		text += fmt.Sprintf(", %s/s", Bytes(bytesPerSecond))
	}
	if remainingSeconds > 0 {
		text += fmt.Sprintf(", %s left", Since(remainingSeconds))
	}
	return text
}

// protectionText summarizes a guest's protection level and the current state of its replication.
func Protection(v api.VM) string {
	if f := v.Filling; v.Protection.Level == "none" && f != nil && f.Protection != "" {
		return fmt.Sprintf("none, %s when its disks are here (%.0f %%)", f.Protection, 100*f.Progress)
	}
	if v.Protection.Level == "none" {
		return "none"
	}
	words := []string{v.Protection.Level}
	if v.Replica != nil {
		words = append(words, v.Replica.State+Resync(v.Replica))
	}
	if v.Covered() == "restart" && v.Protection.Resumes() {
		words = append(words, "now only restart")
	}
	if v.RPOSeconds != nil {
		words = append(words, fmt.Sprintf("RPO %s", Since(*v.RPOSeconds)))
	}
	if p := v.Protection; p.Level == "ft" && p.Degraded == "hold" && v.State == "running" && v.Replica != nil && v.Replica.State != "synced" {
		words = append(words, "SILENT (--degraded hold)")
	} else if o := p.Output; o != nil && o.P99MS == 0 && o.DroppedBytes == 0 {
		words = append(words, "output held (nothing sent yet)")
	} else if o != nil {
		words = append(words, fmt.Sprintf("output held for %.0f ms (p99 %.0f ms)", o.MedianMS, o.P99MS))
		if o.DroppedBytes > 0 {
			words = append(words, Bytes(o.DroppedBytes)+" dropped")
		}
	}
	return strings.Join(words, ", ")
}
