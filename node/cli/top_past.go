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
const columns = 48

// showLoadHistory prints the average load, the peak load and a graph for the given window.
func past(c *cli.Context, back time.Duration, by string) error {
	now := time.Now()
	since, agent := now.Add(-back), api.Loads{Client: Client(c)}
	history, err := agent.History(c.Context, since, columns)
	if err != nil {
		return err
	}
	if AsJSON(c) {
		return Show(c, history, nil)
	}
	mean, err := agent.History(c.Context, since, 1)
	if err != nil {
		return err
	}
	if len(mean.Points) == 0 {
		return api.Errorf(api.NotFound, "nothing is known of the load since %s", since.Format(time.DateTime)).
			WithHint("The agent looks each minute and keeps a week.")
	}
	all := Screen{Load: mean.Points[0].Load}
	all.sort(by)
	return Show(c, nil, func(w *tabwriter.Writer) { printPast(w, all, history.Points, since, now) })
}

// noSample marks a graph column without data.
const nowhere = -1

func printPast(w *tabwriter.Writer, mean Screen, points []api.LoadPoint, since, now time.Time) {
	graph := fmt.Sprintf("%s - %s", since.Local().Format("Mon 15:04"), now.Local().Format("Mon 15:04"))
	fmt.Fprintf(w, "HOST\tCPU\tMOST\tMEMORY\tDISK\tCPU, %s\n", graph)
	for _, h := range mean.Hosts {
		cpu := line(points, since, now, func(p api.LoadPoint) float64 {
			if i := slices.IndexFunc(p.Hosts, func(o api.HostLoad) bool { return o.Name == h.Name }); i >= 0 {
				return p.Hosts[i].CPU
			}
			return nowhere
		})
		fmt.Fprintf(w, "%s\t%.0f %%\t%.0f %%\t%.0f %%\t%.0f %%\t%s\n", h.Name, 100*h.CPU, 100*slices.Max(cpu), 100*h.Memory, 100*h.Disk, draft(cpu, 1))
	}
	fmt.Fprintf(w, "\nGUEST\tHOST\tCPUS\tMOST\tMEMORY\tREAD/S\tWRITTEN/S\tIN/S\tOUT/S\tCPUS, %s\n", graph)
	for _, g := range mean.Guests {
		cpu := line(points, since, now, func(p api.LoadPoint) float64 {
			if i := slices.IndexFunc(p.Guests, func(o api.GuestLoad) bool { return o.VM == g.VM && o.Node == g.Node }); i >= 0 {
				return p.Guests[i].CPU
			}
			return nowhere
		})
		most := slices.Max(cpu)
		fmt.Fprintf(w, "%s\t%s\t%.2f\t%.2f\t%s\t%s\t%s\t%s\t%s\t%s\n", g.VM, g.Node, g.CPU, most, Bytes(g.Memory),
			Bytes(int64(g.Read)), Bytes(int64(g.Written)), Bytes(int64(g.Received)), Bytes(int64(g.Sent)), draft(cpu, most))
	}
	if len(mean.Guests) == 0 {
		fmt.Fprintln(w, "no guest ran")
	}
}

// bucketByColumn returns the highest value in each graph column, or noSample for a column without
// points.
func line(points []api.LoadPoint, since, now time.Time, figure func(api.LoadPoint) float64) []float64 {
	out := slices.Repeat([]float64{nowhere}, columns)
	for _, p := range points {
		// A point covers at most the duration of a column and belongs to the column in which it
		// ends.
		at := int(float64(columns) * float64(p.Time.Sub(since)-time.Second) / float64(now.Sub(since)))
		at = min(max(at, 0), columns-1)
		out[at] = max(out[at], figure(p))
	}
	return out
}

// sparkline draws values as bars on a scale from 0 to maxValue.
func draft(figures []float64, most float64) string {
	bars := []rune("▁▂▃▄▅▆▇█")
	var out strings.Builder
	for _, f := range figures {
		switch {
		case f < 0:
			out.WriteRune(' ')
		case most <= 0:
			out.WriteRune(bars[0])
		default:
			out.WriteRune(bars[min(int(f/most*float64(len(bars))), len(bars)-1)])
		}
	}
	return strings.TrimRight(out.String(), " ")
}
