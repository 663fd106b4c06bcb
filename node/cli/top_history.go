package cli

import (
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

// graphColumns is the width of a graph in characters.
const graphColumns = 48

// showLoadHistory prints the average load, the peak load and a graph for the given window.
func showLoadHistory(c *cli.Context, window time.Duration, sortKey string) error {
	now := time.Now()
	since, agent := now.Add(-window), api.LoadClient{Client: agentClient(c)}
	history, err := agent.History(c.Context, since, graphColumns)
	if err != nil {
		return err
	}
	if isJSONOutput(c) {
		return printResult(c, history, nil)
	}
	mean, err := agent.History(c.Context, since, 1)
	if err != nil {
		return err
	}
	if len(mean.Points) == 0 {
		return api.Errorf(api.NotFound, "there is no load history since %s", since.Format(time.DateTime)).
			WithHint("The agent samples the load every minute and retains one week.")
	}
	all := loadView{Load: mean.Points[0].Load}
	all.sort(sortKey)
	return printResult(c, nil, func(w *tabwriter.Writer) { printLoadHistory(w, all, history.Points, since, now) })
}

// noSample marks a graph column without data.
const noSample = -1

func printLoadHistory(w *tabwriter.Writer, mean loadView, points []api.LoadPoint, since, now time.Time) {
	graph := fmt.Sprintf("%s - %s", since.Local().Format("Mon 15:04"), now.Local().Format("Mon 15:04"))
	fmt.Fprintf(w, "HOST\tCPU\tPEAK\tMEMORY\tDISK\tCPU, %s\n", graph)
	for _, h := range mean.Hosts {
		cpu := bucketByColumn(points, since, now, func(p api.LoadPoint) float64 {
			if i := slices.IndexFunc(p.Hosts, func(o api.HostLoad) bool { return o.Name == h.Name }); i >= 0 {
				return p.Hosts[i].CPU
			}
			return noSample
		})
		fmt.Fprintf(w, "%s\t%.0f %%\t%.0f %%\t%.0f %%\t%.0f %%\t%s\n", h.Name, 100*h.CPU, 100*slices.Max(cpu), 100*h.Memory, 100*h.Disk, sparkline(cpu, 1))
	}
	fmt.Fprintf(w, "\nGUEST\tHOST\tCPUS\tPEAK\tMEMORY\tREAD/S\tWRITTEN/S\tIN/S\tOUT/S\tCPUS, %s\n", graph)
	for _, g := range mean.Guests {
		cpu := bucketByColumn(points, since, now, func(p api.LoadPoint) float64 {
			if i := slices.IndexFunc(p.Guests, func(o api.GuestLoad) bool { return o.VM == g.VM && o.Node == g.Node }); i >= 0 {
				return p.Guests[i].CPU
			}
			return noSample
		})
		peak := slices.Max(cpu)
		fmt.Fprintf(w, "%s\t%s\t%.2f\t%.2f\t%s\t%s\t%s\t%s\t%s\t%s\n", g.VM, g.Node, g.CPU, peak, formatBytes(g.Memory),
			formatBytes(int64(g.Read)), formatBytes(int64(g.Written)), formatBytes(int64(g.Received)), formatBytes(int64(g.Sent)), sparkline(cpu, peak))
	}
	if len(mean.Guests) == 0 {
		fmt.Fprintln(w, "no guest ran")
	}
}

// bucketByColumn returns the highest value in each graph column, or noSample for a column without
// points.
func bucketByColumn(points []api.LoadPoint, since, now time.Time, valueOf func(api.LoadPoint) float64) []float64 {
	out := slices.Repeat([]float64{noSample}, graphColumns)
	for _, p := range points {
		// Each point is an average over at most one column's duration, and p.Time is the end of
		// that period. The point is drawn in the column that contains its last second.
		column := int(float64(graphColumns) * float64(p.Time.Sub(since)-time.Second) / float64(now.Sub(since)))
		column = min(max(column, 0), graphColumns-1)
		out[column] = max(out[column], valueOf(p))
	}
	return out
}

// sparkline draws values as bars on a scale from 0 to maxValue.
func sparkline(values []float64, maxValue float64) string {
	bars := []rune("▁▂▃▄▅▆▇█")
	var out strings.Builder
	for _, f := range values {
		switch {
		case f < 0:
			out.WriteRune(' ')
		case maxValue <= 0:
			out.WriteRune(bars[0])
		default:
			out.WriteRune(bars[min(int(f/maxValue*float64(len(bars))), len(bars)-1)])
		}
	}
	return strings.TrimRight(out.String(), " ")
}
