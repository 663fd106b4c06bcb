package cli

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"
	"golang.org/x/term"

	"vmctl/node/api"
	"vmctl/vm/wait"
)

func topCommand() *cli.Command {
	return &cli.Command{
		Name: "top", Usage: "show the current or past resource usage of hosts and guests",
		Description: "On a terminal the display updates continuously. Press c, m, d or n to sort by CPU, memory, disk\n" +
			"or network, v to sort by name, and q to quit. " +
			"Without a terminal, the command prints one\n" +
			"sample after the first interval.\n" +
			"\n" +
			"With --since it shows averages, peaks and graphs for that period. The agent retains one week.",
		Flags: []cli.Flag{
			&cli.DurationFlag{Name: "interval", Value: 2 * time.Second, Usage: "`TIME` between updates"},
			&cli.StringFlag{Name: "since", Usage: "show the history of the last `TIME`, such as 12h or 7d, or since a date", DefaultText: "now"},
			&cli.StringFlag{Name: "sort", Value: "cpu", Usage: "sort by `COLUMN`: cpu, memory, disk, network or vm"},
		},
		Action: runTop,
	}
}

// loadHistoryRetention is how long the agent retains load history.
const loadHistoryRetention = 7 * 24 * time.Hour

func runTop(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	interval, sortKey := c.Duration("interval"), c.String("sort")
	if interval < 100*time.Millisecond || interval > time.Minute {
		return usageErrorf(c, "--interval %v: use 0.1 s to 1 min", interval)
	}
	if guestSortOrders[sortKey] == nil {
		return usageErrorf(c, "--sort %q: use cpu, memory, disk, network or vm", sortKey)
	}
	window, err := sinceFlag(c, time.Now())
	switch {
	case err != nil:
		return err
	case window > loadHistoryRetention:
		return usageErrorf(c, "--since %v: the agent retains only one week of history", window)
	case c.IsSet("since"):
		return showLoadHistory(c, max(window, time.Minute), sortKey)
	}
	sampler := &usageSampler{agent: agentClient(c)}
	if err := sampler.sample(c.Context); err != nil {
		return err
	}
	if isJSONOutput(c) || !isTerminal(c.App.Writer) || !isTerminal(c.App.Reader) {
		screen, err := sampler.nextAfter(c.Context, interval)
		if err != nil {
			return err
		}
		screen.sort(sortKey)
		return printResult(c, screen, screen.print)
	}
	return runLiveTop(c, sampler, interval, sortKey)
}

// usageSampler holds the most recent usage sample of each node.
type usageSampler struct {
	agent           *api.Client
	last            []api.NodeUsage
	peerUnreachable bool // there is a peer, but it did not respond
}

// sample queries all nodes. It omits a peer that does not respond.
func (l *usageSampler) sample(ctx context.Context) error {
	local, err := l.agent.Usage(ctx)
	if err != nil {
		return err
	}
	l.last = []api.NodeUsage{local}
	peer, err := l.agent.PeerUsage(ctx)
	if err != nil && api.AsError(err).Code == api.Conflict { // there are several peers
		others, err := l.agent.OthersUsage(ctx)
		l.last, l.peerUnreachable = append(l.last, others...), len(others) == 0
		return err
	}
	if l.peerUnreachable = err != nil && api.AsError(err).Code != api.NotFound; err == nil {
		l.last = append(l.last, peer)
	}
	return nil
}

// nextAfter waits for interval and returns the load since the previous sample.
func (l *usageSampler) nextAfter(ctx context.Context, interval time.Duration) (loadView, error) {
	if !wait.Sleep(ctx, interval) {
		return loadView{}, ctx.Err()
	}
	return l.next(ctx)
}

func (l *usageSampler) next(ctx context.Context) (loadView, error) {
	before := l.last
	screen := loadView{Load: api.Load{Hosts: []api.HostLoad{}, Guests: []api.GuestLoad{}}}
	if err := l.sample(ctx); err != nil {
		return screen, err
	}
	screen.peerUnreachable = l.peerUnreachable
	for _, now := range l.last {
		if i := slices.IndexFunc(before, func(then api.NodeUsage) bool { return then.Node == now.Node }); i >= 0 {
			screen.Add(before[i], now)
		}
	}
	return screen, nil
}

func (s *loadView) print(w *tabwriter.Writer) {
	fmt.Fprintln(w, "HOST\tCPU\tMEMORY\tDISK")
	for _, h := range s.Hosts {
		fmt.Fprintf(w, "%s\t%.0f %%\t%.0f %%\t%.0f %%\n", h.Name, 100*h.CPU, 100*h.Memory, 100*h.Disk)
	}
	if s.peerUnreachable {
		fmt.Fprintln(w, "no other host answers, so only this host's guests are shown")
	}
	fmt.Fprintln(w, "\nGUEST\tHOST\tCPUS\tMEMORY\tREAD/S\tWRITTEN/S\tIN/S\tOUT/S")
	for _, g := range s.Guests {
		fmt.Fprintf(w, "%s\t%s\t%.2f\t%s\t%s\t%s\t%s\t%s\n", g.VM, g.Node, g.CPU, formatBytes(g.Memory),
			formatBytes(int64(g.Read)), formatBytes(int64(g.Written)), formatBytes(int64(g.Received)), formatBytes(int64(g.Sent)))
	}
	if len(s.Guests) == 0 {
		fmt.Fprintln(w, "no guests are running")
	}
}

// runLiveTop redraws the screen at every interval until the user quits.
func runLiveTop(c *cli.Context, sampler *usageSampler, interval time.Duration, sortKey string) error {
	to, from := terminalFile(c.App.Writer), terminalFile(c.App.Reader)
	before, err := term.MakeRaw(int(from.Fd()))
	if err != nil {
		return fmt.Errorf("read keys from the terminal: %w", err)
	}
	fmt.Fprint(to, "\x1b[?1049h\x1b[?25l") // switch to the alternate screen and hide the cursor
	defer func() {
		fmt.Fprint(to, "\x1b[?25h\x1b[?1049l")
		_ = term.Restore(int(from.Fd()), before)
	}()
	keys := make(chan byte)
	go func() { // ends with the process; nothing else reads the terminal
		buf := make([]byte, 1)
		for {
			if _, err := from.Read(buf); err != nil {
				close(keys)
				return
			}
			select {
			case keys <- buf[0]:
			case <-c.Context.Done():
				return
			}
		}
	}()
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	drawScreen(to, "Collecting the first sample...")
	var screen loadView
	for {
		select {
		case <-c.Context.Done():
			return nil
		case key, open := <-keys:
			const interrupt = 3 // Ctrl-C, which raises no signal in raw mode
			if !open || key == 'q' || key == interrupt {
				return nil
			}
			for column := range guestSortOrders {
				if column[0] == key {
					sortKey = column
				}
			}
		case <-ticker.C:
			if screen, err = sampler.next(c.Context); err != nil {
				drawScreen(to, "The agent does not answer: "+err.Error())
				continue
			}
		}
		if screen.Hosts != nil {
			screen.sort(sortKey)
			drawScreen(to, screen.text(sortKey))
		}
	}
}

func (s *loadView) text(sortKey string) string {
	var table bytes.Buffer
	w := newTable(&table)
	s.print(w)
	_ = w.Flush()
	return fmt.Sprintf("%s, sorted by %s\n\n%s", time.Now().Format(time.TimeOnly), sortKey, table.String())
}

// drawScreen replaces the terminal's contents with text, clipped to the terminal's size.
func drawScreen(to *os.File, text string) {
	width, height := terminalSize(to)
	lines := strings.Split(strings.TrimRight(stripEscapes(text), "\n"), "\n")
	var out strings.Builder
	out.WriteString("\x1b[H")
	for _, line := range lines[:min(len(lines), height)] {
		runes := []rune(line)
		out.WriteString(string(runes[:min(len(runes), width)]) + "\x1b[K\r\n")
	}
	out.WriteString("\x1b[J")
	_, _ = io.WriteString(to, strings.TrimSuffix(out.String(), "\r\n\x1b[J")+"\x1b[J")
}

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
			if i := slices.IndexFunc(p.Guests, func(o api.GuestLoad) bool { return o.IsOf(g.VM, g.UUID) && o.Node == g.Node }); i >= 0 {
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

// loadView is the host and guest load that `vmctl top` displays.
type loadView struct {
	api.Load
	peerUnreachable bool // the peer did not respond
}

// guestSortOrders maps each --sort column to its comparison function. In the live display, the user
// selects a column by typing its first letter.
var guestSortOrders = map[string]func(a, b api.GuestLoad) int{
	"cpu":     func(a, b api.GuestLoad) int { return cmp.Compare(b.CPU, a.CPU) },
	"memory":  func(a, b api.GuestLoad) int { return cmp.Compare(b.Memory, a.Memory) },
	"disk":    func(a, b api.GuestLoad) int { return cmp.Compare(b.Read+b.Written, a.Read+a.Written) },
	"network": func(a, b api.GuestLoad) int { return cmp.Compare(b.Received+b.Sent, a.Received+a.Sent) },
	"vm":      func(api.GuestLoad, api.GuestLoad) int { return 0 },
}

func (s *loadView) sort(sortKey string) {
	slices.SortFunc(s.Guests, func(a, b api.GuestLoad) int { return cmp.Or(guestSortOrders[sortKey](a, b), cmp.Compare(a.VM, b.VM)) })
}
