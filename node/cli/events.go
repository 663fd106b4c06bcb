package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"sync"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/parse"
	"vmctl/vm/wait"
)

func eventsCommand() *cli.Command {
	return &cli.Command{
		Name:  "events",
		Usage: "show the event log, oldest first",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "follow", Aliases: []string{"f"}, Usage: "keep printing new events until Ctrl-C", DisableDefaultText: true},
			&cli.StringFlag{Name: "since", Usage: "show only events from the last `TIME`, such as 10m or 24h, or since a date", DefaultText: "all"},
			&cli.StringFlag{Name: "vm", Usage: "show only events of the guest `NAME`"},
			&cli.StringFlag{
				Name: "nodes", Usage: "show the events of all nodes merged by time, or only this node's: `all|local`",
				DefaultText: "all; local with --output json",
			},
			&cli.BoolFlag{
				Name: "decisions", Usage: "also show each decision on whether a node may run a guest, as 'vmctl ha why' does", DisableDefaultText: true,
			},
		},
		Description: "With --output json, each line is one JSON object, and decisions are always included.",
		Action: func(c *cli.Context) error {
			if _, err := exactArgs(c); err != nil {
				return err
			}
			filter := api.EventFilter{VM: c.String("vm"), Follow: c.Bool("follow")}
			now := time.Now()
			window, err := sinceFlag(c, now)
			if err != nil {
				return err
			}
			if window > 0 {
				filter.Since = now.Add(-window)
			}
			read := agentClient(c).Events
			allNodes, err := selectsAllNodes(c, !isJSONOutput(c))
			if err != nil {
				return err
			}
			if allNodes {
				warn := func(err error) { fmt.Fprintf(c.App.ErrWriter, "vmctl: some events are missing: %v\n", err) }
				read = eventMerger{Read: read, OnPeerError: warn}.Events
			}
			if filter.Follow {
				warnOfUnknownGuest(c, filter.VM)
			}
			found := false
			lines := json.NewEncoder(c.App.Writer)
			w := newTable(c.App.Writer)
			err = read(c.Context, filter, func(e api.Event) error {
				found = true
				if isJSONOutput(c) {
					return lines.Encode(e)
				}
				if e.Kind == "decision" && !c.Bool("decisions") {
					return nil
				}
				printEvent(w, e)
				return w.Flush()
			})
			if c.Context.Err() != nil && filter.Follow {
				return nil
			}
			if err == nil && !found && !filter.Follow {
				warnOfUnknownGuest(c, filter.VM)
			}
			return err
		},
	}
}

// warnOfUnknownGuest does not fail, because the guest may have been removed, or be created next.
func warnOfUnknownGuest(c *cli.Context, name string) {
	if name == "" {
		return
	}
	guests, err := agentClient(c).VMs(c.Context)
	if err != nil {
		return
	}

	advice := "`vmctl vm ls` lists them"
	for _, guest := range guests {
		if guest.Name == name || guest.UUID == name {
			return
		}
		if parse.DifferByTypo(name, guest.Name) {
			advice = "did you mean " + guest.Name + "?"
		}
	}
	printWarnings(c, fmt.Sprintf("no guest is named %q; %s", name, advice))
}

func printEvent(w *tabwriter.Writer, e api.Event) {
	fmt.Fprintf(sanitizeOutput(w), "%s  %-8s %-8s %-18s %-12s %s\n",
		e.Time.Local().Format("2006-01-02 15:04:05.000"), e.Node, e.Severity, e.Kind, e.VM, e.Message)
}

// eventReader reads the events of one node. api.Client.Events is an eventReader.
type eventReader func(ctx context.Context, filter api.EventFilter, each func(api.Event) error) error

// eventMerger merges the event logs of this node and its peers. It orders events by the timestamps
// of each node's own clock.
type eventMerger struct {
	Read eventReader
	// OnPeerError is called with the reason if the peers' events or the site's history cannot be read.
	OnPeerError func(error)
}

// peerRetryInterval is the delay before reconnecting to the peer's event stream.
const peerRetryInterval = 2 * time.Second

// Events calls each for every event that matches the filter. Past events are sorted by time. With
// filter.Follow, new events are then delivered as they arrive, one call at a time.
func (m eventMerger) Events(ctx context.Context, filter api.EventFilter, each func(api.Event) error) error {
	local, peer := eventCursor{read: m.Read, filter: filter}, eventCursor{read: m.Read, filter: filter}
	peer.filter.Peer = true
	var past []api.Event
	collect := func(event api.Event) error { past = append(past, event); return nil }
	if err := local.readNew(ctx, false, collect); err != nil {
		return err
	}
	if err := peer.readNew(ctx, false, collect); err != nil {
		m.OnPeerError(err)
	}
	api.SortEvents(past)

	var audit []api.Event
	isInAudit := map[api.EventID]bool{}
	err := m.Read(ctx, api.EventFilter{VM: filter.VM, Since: filter.Since, Audit: true}, func(event api.Event) error {
		audit = append(audit, event)
		isInAudit[api.IDOfEvent(event)] = true
		return nil
	})
	if err != nil {
		m.OnPeerError(err)
	}
	for _, event := range api.WithAuditEvents(past, audit) {
		if err := each(event); err != nil {
			return err
		}
	}
	if !filter.Follow {
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	var mu sync.Mutex
	deliver := func(event api.Event) error {
		mu.Lock()
		defer mu.Unlock()
		if isInAudit[api.IDOfEvent(event)] { // its node has returned
			return nil
		}
		return each(event)
	}
	wg.Go(func() { peer.followWithRetry(ctx, deliver) })
	return local.readNew(ctx, true, deliver)
}

// eventCursor tracks how far the event logs in one stream have been read.
type eventCursor struct {
	read   eventReader
	filter api.EventFilter
	last   map[string]api.Event // the last delivered event of each node
}

// readNew delivers the events after the cursor and advances the cursor.
func (cur *eventCursor) readNew(ctx context.Context, follow bool, each func(api.Event) error) error {
	cur.filter.Follow = follow
	if cur.last == nil {
		cur.last = map[string]api.Event{}
	}
	return cur.read(ctx, cur.filter, func(event api.Event) error {
		if last, seen := cur.last[event.Node]; seen && event.Sequence <= last.Sequence {
			return nil
		}
		cur.last[event.Node], cur.filter.Since = event, event.Time.Time
		for _, last := range cur.last { // the next read must not skip events of a node that was unreachable
			if last.Time.Before(cur.filter.Since) {
				cur.filter.Since = last.Time.Time
			}
		}
		if time.Until(cur.filter.Since) > time.Hour { // a clock was ahead, so the next events may be dated earlier
			cur.filter.Since = time.Time{}
		}
		return each(event)
	})
}

// followWithRetry follows a node's events until ctx is done, and reconnects whenever the stream
// ends.
func (cur *eventCursor) followWithRetry(ctx context.Context, each func(api.Event) error) {
	for ctx.Err() == nil {
		_ = cur.readNew(ctx, true, each) // ignore errors: the next attempt fetches the events that were missed
		wait.Sleep(ctx, peerRetryInterval)
	}
}
