package cli

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/availability"
	"vmctl/node/remote"
	"vmctl/vm/parse"
)

// remoteReportTimeout allows for a slow link, and a site with a long history.
const remoteReportTimeout = time.Minute

func reportCommand() *cli.Command {
	return &cli.Command{
		Name:  "report",
		Usage: "show each guest's availability, failovers and backups in the past",
		Description: "Availability is the share of the time outside planned downtime in which a guest is known to have run.\n" +
			"Time that no host has observed is unknown, and lowers it. Times are exact to a second or two for each change.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "since", Usage: "cover the `TIME` before the end, such as 24h or 365d, or the time since a date", DefaultText: "30d"},
			&cli.StringFlag{Name: "until", Usage: "end at `DATE`; a day without a time is not included", DefaultText: "now"},
			&cli.BoolFlag{Name: "all-remotes", Usage: "report on the guests of every remote", DisableDefaultText: true},
		},
		Action: func(c *cli.Context) error {
			_, err := exactArgs(c)
			if err != nil {
				return err
			}
			query, err := reportQuery(c, time.Now())
			if err != nil {
				return err
			}
			if c.Bool("all-remotes") {
				return reportOnAllRemotes(c, query)
			}

			report, err := agentClient(c).Report(c.Context, query)
			if err != nil {
				return err
			}
			printWarnings(c, report.Warnings...)
			return printResult(c, report, func(w *tabwriter.Writer) { printReport(w, report) })
		},
	}
}

func reportQuery(c *cli.Context, now time.Time) (query availability.Query, err error) {
	end := now
	if c.IsSet("until") {
		end, err = parse.Date(c.String("until"), now)
		if err != nil {
			return query, usageErrorf(c, "invalid value %q for flag --until: give a date such as \"2027-01-31 14:30\"", c.String("until"))
		}
		query.Until = end
	}
	if end.After(now) {
		end = now
	}
	if !c.IsSet("since") {
		return query, nil
	}

	origin := now
	_, err = parse.Duration(c.String("since"))
	if err == nil { // a length counts back from the end, as the default does
		origin = end
	}
	query.Since, err = parsePastTime(c.String("since"), origin)
	if err != nil {
		return query, usageErrorf(c, "invalid value %q for flag --since: give a time such as 24h or 30d, or a date such as 2027-01-31", c.String("since"))
	}
	if !query.Since.Before(end) {
		return query, usageErrorf(c, "--since %s leaves no time to report on", c.String("since"))
	}
	return query, nil
}

// reportOnAllRemotes prints what it has, and fails if a site is missing.
func reportOnAllRemotes(c *cli.Context, query availability.Query) error {
	store, err := remote.UserStore()
	if err != nil {
		return err
	}
	sites, err := store.Reports(c.Context, query, remoteReportTimeout)
	err = cmp.Or(c.Context.Err(), err)
	if err != nil {
		return err
	}
	if len(sites) == 0 {
		return api.Errorf(api.NotFound, "there are no remotes").WithHint("See `vmctl remote add --help`.")
	}

	var missing []string
	for _, site := range sites {
		if site.Report == nil {
			missing = append(missing, site.Name)
			continue
		}
		for _, warning := range site.Report.Warnings {
			printWarnings(c, site.Name+": "+warning)
		}
	}

	err = printResult(c, sites, func(w *tabwriter.Writer) { printSiteReports(w, sites) })
	if err == nil && len(missing) > 0 {
		return api.Errorf(api.Unreachable, "the report lacks %d of %s: %s", len(missing), pluralize(len(sites), "site"), strings.Join(missing, ", "))
	}
	return err
}

func printSiteReports(w *tabwriter.Writer, sites []remote.SiteReport) {
	for i, site := range sites {
		fmt.Fprint(w, ifElse(i > 0, "\n", ""), site.Name, ": ")
		if site.Report == nil {
			fmt.Fprintln(w, "no report:", tableCell(site.Error))
		} else {
			printReport(w, *site.Report)
		}
	}
}

func printReport(w *tabwriter.Writer, report availability.Report) {
	const layout = "2006-01-02 15:04 MST"
	fmt.Fprintf(w, "%s to %s\n", report.Since.Local().Format(layout), report.Until.Local().Format(layout))
	if len(report.Guests) == 0 {
		fmt.Fprintln(w, "There was no guest in that time.")
		return
	}

	fmt.Fprintln(w, "GUEST\tAVAILABILITY\tUNPLANNED\tPLANNED\tUNKNOWN\tUNPROTECTED\tFAILOVERS\tBACKUPS\tRESTORE TESTS")
	for _, g := range report.Guests {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%d\t%d\t%s\n", reportedName(g), availabilityText(g),
			formatSpan(g.UnplannedSeconds), formatSpan(g.PlannedSeconds), formatSpan(g.UnknownSeconds), formatSpan(g.UnprotectedSeconds),
			countFailovers(g), g.Backups, restoreTestsText(g))
	}
	printFailovers(w, report.Guests)
}

func printFailovers(w *tabwriter.Writer, guests []availability.GuestReport) {
	type row struct {
		availability.FailoverReport
		guest string
	}
	var rows []row
	for _, g := range guests {
		for _, failover := range g.Failovers {
			rows = append(rows, row{failover, reportedName(g)})
		}
	}
	if len(rows) == 0 {
		return
	}

	slices.SortStableFunc(rows, func(a, b row) int { return a.Time.Compare(b.Time.Time) })
	fmt.Fprintln(w, "\nFAILOVER\tGUEST\tFROM\tTO\tCAUSE\tLOST")
	for _, r := range rows {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\n", r.Time.Local().Format(time.DateTime), r.guest, r.From, r.To, r.Cause, lossText(r.FailoverReport))
	}
}

// reportedName tells a removed guest from a newer one of its name.
func reportedName(g availability.GuestReport) string {
	if g.Removed {
		return fmt.Sprintf("%s (removed, %.8s)", g.VM, g.UUID)
	}
	return g.VM
}

// availabilityText rounds down, so that only a guest without any outage has 100 %.
func availabilityText(g availability.GuestReport) string {
	if g.Availability == nil {
		return "-"
	}
	return fmt.Sprintf("%s%.3f %%", ifElse(g.UnknownSeconds > 0, ">= ", ""), math.Floor(*g.Availability*1e5)/1e3)
}

// formatSpan formats seconds with their two largest units, as in 3d4h.
func formatSpan(seconds int64) string {
	const minute, hour, day = 60, 60 * 60, 24 * 60 * 60
	switch {
	case seconds == 0:
		return "-"
	case seconds < minute:
		return fmt.Sprintf("%ds", seconds)
	case seconds < hour:
		return fmt.Sprintf("%dm%ds", seconds/minute, seconds%minute)
	case seconds < day:
		return fmt.Sprintf("%dh%dm", seconds/hour, seconds%hour/minute)
	}
	return fmt.Sprintf("%dd%dh", seconds/day, seconds%day/hour)
}

func countFailovers(g availability.GuestReport) (count int) {
	for _, failover := range g.Failovers {
		if failover.Cause != availability.CauseDrill {
			count++
		}
	}
	return count
}

func restoreTestsText(g availability.GuestReport) string {
	if g.RestoreTestsFailed == 0 {
		return strconv.Itoa(g.RestoreTestsPassed)
	}
	return fmt.Sprintf("%d passed, %d FAILED", g.RestoreTestsPassed, g.RestoreTestsFailed)
}

func lossText(failover availability.FailoverReport) string {
	switch failover.Lost {
	case availability.LostCheckpoint:
		return "its last " + formatSeconds(failover.LostSeconds)
	case availability.LostMemory:
		return "its memory, but no flushed write"
	case availability.LostWrites:
		return "its memory, and perhaps writes"
	}
	return string(failover.Lost)
}
