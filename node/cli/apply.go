package cli

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"slices"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/apply"
)

func applyCommand() *cli.Command {
	return &cli.Command{
		Name: "apply", Usage: "bring guests, storage, backups and settings to the state that files describe", ArgsUsage: "[DIRECTORY]",
		Description: "Each YAML document has a kind: guest (the default, as for 'vmctl vm create -f'), pool, device,\n" +
			"backup-target, backup-schedule, dr, dr-site, dr-source, cluster, monitoring, service, user, token, sso\n" +
			"or defaults. All files are checked before the first change. What the files do not mention stays; only\n" +
			"'state: absent' removes something. Guests are never migrated.",
		Flags: []cli.Flag{
			&cli.StringSliceFlag{Name: "file", Aliases: []string{"f"}, Usage: "read this `FILE` or directory; - is standard input; can be repeated"},
			switchFlag("dump", "write the site as such files, without secrets, into an empty DIRECTORY or to standard output"),
			&cli.BoolFlag{Name: "dry-run", Usage: "print the differences and change nothing", DisableDefaultText: true},
			&cli.BoolFlag{Name: "restart", Usage: "stop and start the guests whose changes need that", DisableDefaultText: true},
			pendingFlag(),
			stopTimeoutFlag(),
			forceFlag("skip the failover capacity, free space and MAC address checks"),
		},
		Action: applyFiles,
	}
}

func applyFiles(c *cli.Context) error {
	if c.Bool("dump") {
		return dumpSite(c)
	}
	if _, err := exactArgs(c); err != nil || !c.IsSet("file") {
		return cmp.Or(err, usageErrorf(c, "-f is missing"))
	}
	if c.Bool("restart") && c.Bool("pending") {
		return usageErrorf(c, "give --restart or --pending, not both")
	}
	timeout, err := nonNegativeDuration(c, "timeout")
	if err != nil {
		return err
	}
	desired, err := apply.Load(c.StringSlice("file"), func(path string) ([]byte, error) {
		data, err := readInput(c, "the spec", path)
		return extractSpec(data), err
	})
	if err != nil {
		return err
	}
	agent := agentClient(c)
	agent.Force = c.Bool("force")
	addBucketSettings := func(t apply.Target, options *api.BackupTargetOptions) error {
		err := resolveBucket(awsOptions{File: t.Credentials, Profile: t.Profile, Region: t.Region, CAFile: t.CAFile, Getenv: os.Getenv}, options)
		options.CA = cmp.Or(t.CA, options.CA)
		return err
	}
	options := apply.Options{Restart: c.Bool("restart"), Pending: c.Bool("pending"), StopTimeout: timeout, AddBucketSettings: addBucketSettings}
	plan, err := apply.NewPlan(c.Context, agent, desired, options)
	if err != nil {
		return err
	}
	report := func(change apply.Change) {
		if !isJSONOutput(c) {
			printChange(sanitizeOutput(c.App.Writer), change)
		}
	}
	if c.Bool("dry-run") {
		for _, change := range plan.Changes {
			report(change)
		}
	} else {
		err = plan.Run(c.Context, report)
	}
	printWarnings(c, plan.Warnings...)
	return cmp.Or(printResult(c, plan, func(w *tabwriter.Writer) {
		if len(plan.Changes) == 0 {
			fmt.Fprintln(w, "nothing to change")
		} else if c.Bool("dry-run") {
			fmt.Fprintln(w, "dry run: nothing was changed")
		}
		if slices.ContainsFunc(plan.Changes, func(c apply.Change) bool { return c.Action == apply.NeedsRestart }) {
			fmt.Fprintln(w, "some changes need a restart: apply them with --restart or --pending, or while their guests are stopped")
		}
	}), err)
}

func printChange(w io.Writer, c apply.Change) {
	fmt.Fprintf(w, "%s %s %s%s%s\n", c.Action, c.Kind, c.Name, ifElse(c.Node != "", " on "+c.Node, ""), reasonSuffix(c.Reason))
	for _, d := range c.Differences {
		from := ifElse(c.Action == apply.Create, "", tableCell(cmp.Or(d.From, "(unset)"))+" -> ")
		fmt.Fprintf(w, "    %s: %s%s\n", d.Field, from, tableCell(cmp.Or(d.To, "(unset)")))
	}
}
