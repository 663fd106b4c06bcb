package cli

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

const coldStartCost = "After a cold start, or after `vm stop`, this site starts the guest only when the other one has\n" +
	"confirmed that it was not promoted. While the line is down, that takes `vm start --confirm-not-promoted`.\n" +
	"A failover never waits. With --if-unreachable start the guest starts anyway, and may then run twice."

func drCommand() *cli.Command {
	return commandGroup("dr", "keep copies of guests at another site, and start them there after a disaster",
		drAcceptCommand(), drSiteCommand(),
		&cli.Command{
			Name: "enable", Usage: "replicate a guest to another site, or change how", ArgsUsage: "NAME",
			Description: strings.ReplaceAll(coldStartCost, "`", "'"),
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "to", Usage: "the `SITE` that gets the copy", DefaultText: "the only one"},
				&cli.DurationFlag{Name: "rpo", Usage: "keep the copy younger than `TIME`, at least 1m", DefaultText: "5m"},
				&cli.StringFlag{Name: "rate", Usage: "send at most `SIZE` a second; 0 for no limit", DefaultText: "no limit"},
				&cli.StringFlag{Name: "if-unreachable", Usage: "`ACTION` at a cold start if the site does not answer: wait or start", DefaultText: "wait"},
			},
			Action: drEnable,
		},
		&cli.Command{
			Name: "disable", Usage: "end a guest's replication", ArgsUsage: "NAME",
			Description: "Run it at the guest's home site. The other site keeps its points until it runs this command too.",
			Flags: []cli.Flag{
				siteFlag(), switchFlag("delete-points", "at the accepting site: delete the guest's recovery points"),
				forceFlag("let the guest start here from its own disks, whatever the other site has done"),
			},
			Action: drDisable,
		},
		&cli.Command{Name: "status", Usage: "show the age of each guest's copy", Action: drStatus},
		drPointsCommand(),
		&cli.Command{
			Name: "test", Usage: "start guests from their recovery points on a closed network", ArgsUsage: "NAME...",
			Description: "The guests start in their start order as dr-test-NAME, with their MAC addresses, and reach only\n" +
				"each other. They are removed once they have booted. Replication continues.\n" +
				"The test fails if this host lacks what a promotion with the same flags needs.",
			Flags: append([]cli.Flag{
				siteFlag(), pointFlag(), switchFlag("keep", "leave the guests running; 'vmctl vm rm --force' removes them"),
				&cli.StringFlag{Name: "console", Usage: "a guest has booted when its serial console shows `TEXT`", DefaultText: "login:"},
				&cli.DurationFlag{Name: "timeout", Usage: "wait up to `TIME` for each guest to boot", Value: 10 * time.Minute},
				recoveryCPUsFlag(), recoveryMemoryFlag(),
				forceFlag("only warn if bridges, free memory or space are lacking"), unencryptedRestoreFlag(),
			}, mappingFlags()...),
			Action: drTest,
		},
		&cli.Command{
			Name: "promote", Usage: "start the guests of a lost site here", ArgsUsage: "NAME...",
			Description: "Each guest boots from its newest point, and loses what it wrote after that. The other site stops\n" +
				"the guest as soon as it hears of this. If it is only cut off, the guest runs twice until then.",
			Flags: append([]cli.Flag{
				siteFlag(), pointFlag(), switchFlag("confirm-site-off", "confirm that the guests do not run at the other site"), asFlag(),
				recoveryCPUsFlag(), recoveryMemoryFlag(),
				forceFlag("skip the checks of bridges, memory and space"), unencryptedRestoreFlag(),
			}, mappingFlags()...),
			Action: drPromote,
		},
		&cli.Command{
			Name: "move", Usage: "move a guest between two working sites without losing a write", ArgsUsage: "NAME",
			Description: "The changes are sent while the guest runs. It is then shut down, and boots at the other site. If\n" +
				"anything fails before its last point has arrived, it starts again where it was.",
			Flags: append([]cli.Flag{
				&cli.StringFlag{Name: "to", Usage: "move it to `SITE`"}, &cli.StringFlag{Name: "from", Usage: "bring it here from `SITE`"}, asFlag(),
				stopTimeoutFlag(),
				recoveryCPUsFlag(), recoveryMemoryFlag(),
				forceFlag("with --from, skip the checks of bridges, ports, memory and space"),
			}, mappingFlags()...),
			Action: drMove,
		},
	)
}

func switchFlag(name, usage string) cli.Flag {
	return &cli.BoolFlag{Name: name, Usage: usage, DisableDefaultText: true}
}

func siteFlag() cli.Flag {
	return &cli.StringFlag{Name: "site", Usage: "the guest's other `SITE`, if several have a guest of that name"}
}

func pointFlag() cli.Flag {
	return &cli.StringFlag{Name: "point", Usage: "use the point whose ID begins with `ID`", DefaultText: "the newest"}
}

func asFlag() cli.Flag {
	return &cli.StringFlag{Name: "as", Usage: "the guest's `NAME` at its new site"}
}

func mappingFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringSliceFlag{Name: "map", Usage: "use a bridge, tap or private network of this site for the other's: `THEIRS=OURS`"},
		&cli.StringSliceFlag{Name: "map-pool", Usage: "use a pool of this site for the other's: `THEIRS=OURS`"},
	}
}

func parseMappings(c *cli.Context) (networks, pools map[string]string, _ error) {
	networks, pools = map[string]string{}, map[string]string{}
	for flag, mapping := range map[string]map[string]string{"map": networks, "map-pool": pools} {
		for _, text := range c.StringSlice(flag) {
			theirs, ours, found := strings.Cut(text, "=")
			if !found || theirs == "" {
				return nil, nil, usageErrorf(c, "--%s %.70q: use THEIRS=OURS", flag, text)
			}
			mapping[theirs] = ours
		}
	}
	return networks, pools, nil
}

// optionalSize returns nil for a flag that is not set.
func optionalSize(c *cli.Context, flag string) (*int64, error) {
	if !c.IsSet(flag) {
		return nil, nil
	}
	if c.String(flag) == "0" {
		return new(int64), nil
	}
	size, err := specs.ParseSize(c.String(flag))
	if err != nil {
		return nil, usageErrorf(c, "--%s: %v", flag, err)
	}
	return new(int64(size)), nil
}

func drClient(c *cli.Context) api.DRClient {
	return api.DRClient{Client: agentClient(c), Site: cmp.Or(c.String("site"), c.String("from"), c.String("to"))}
}

func drProgress(c *cli.Context) (onProgress func(api.DRProgress) error, done func()) {
	line := newProgressLine(c)
	return func(w api.DRProgress) error {
		line.Set(fmt.Sprintf("%s: %s%s", w.VM, w.Phase, ifElse(w.SentBytes > 0, ", "+formatBytes(w.SentBytes), "")))
		return nil
	}, line.Clear
}

func drEnable(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	rate, rateErr := optionalSize(c, "rate")
	if err = cmp.Or(err, rateErr, rejectEmpty(c, "to", "if-unreachable")); err != nil {
		return err
	}
	if c.IsSet("rpo") && c.Duration("rpo") < api.MinRPO {
		return usageErrorf(c, "--rpo: use 1m or more")
	}
	options := api.DREnableOptions{Site: c.String("to"), RPOSeconds: c.Duration("rpo").Seconds(), Rate: rate, IfUnreachable: c.String("if-unreachable")}
	g, err := drClient(c).Enable(c.Context, args[0], options)
	if err != nil {
		return err
	}
	if g.Warning != "" {
		printWarnings(c, g.Warning)
	}
	if g.IfUnreachable == api.DRStart {
		printWarnings(c, fmt.Sprintf("%s starts here even if site %s does not answer, and then runs twice if that site has promoted it", g.VM, g.Site))
	} else {
		fmt.Fprintln(c.App.ErrWriter, coldStartCost)
	}
	return printResult(c, g, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s is replicated with site %s, with an RPO of %s; `vmctl dr status` shows its copy\n", g.VM, g.Site, formatSeconds(g.RPOSeconds))
	})
}

func drDisable(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err == nil {
		err = drClient(c).Disable(c.Context, args[0], api.DRDisableOptions{Force: c.Bool("force"), DeletePoints: c.Bool("delete-points")})
	}
	if err != nil {
		return err
	}
	return printResult(c, struct{}{}, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s is no longer replicated%s\n", args[0], ifElse(c.Bool("delete-points"), ", and its recovery points are deleted", ""))
	})
}

func drStatus(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	status, err := drClient(c).Status(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, status, func(w *tabwriter.Writer) {
		if len(status.Guests) == 0 {
			fmt.Fprintln(w, "no guest is replicated with another site; see `vmctl dr enable --help`")
		} else {
			printCopies(w, status.Guests)
		}
	})
}

func printCopies(w *tabwriter.Writer, copies []api.DRGuest) {
	fmt.Fprintln(w, "GUEST\tOTHER SITE\tRUNS\tRPO\tCOPY\tSTATE")
	for _, g := range copies {
		if slices.ContainsFunc(copies, func(other api.DRGuest) bool { return other.VM == g.VM && other.Site == g.Site && other.UUID != g.UUID }) {
			g.VM += " (" + g.UUID + ")"
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\n", g.VM, g.Site, ifElse(g.Here, "here", "there"), ifElse(g.RPOSeconds > 0, formatSeconds(g.RPOSeconds), "-"),
			copyAgeText(g), tableCell(drStateText(g)+reasonSuffix(g.Problem)))
	}
	for _, g := range copies {
		if g.Obstacle != "" {
			fmt.Fprintf(w, "%s %s\n", ifElse(g.Here, "site "+g.Site, "this site"), g.Obstacle)
		}
	}
}

func copyAgeText(g api.DRGuest) string {
	if g.AgeSeconds == nil {
		return "none"
	}
	return formatAgo(g.AgeSeconds)
}

func drStateText(g api.DRGuest) string {
	return ifElse(g.State == api.DRLate, "LATE", strings.ReplaceAll(string(g.State), "-", " ")) +
		ifElse(g.ReadingBytes > 0, ", "+formatBytes(g.ReadingBytes)+" read", "") + ifElse(g.SendingBytes > 0, ", "+formatBytes(g.SendingBytes)+" sent", "")
}

func drPoints(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	points, err := drClient(c).Points(c.Context, args[0])
	if err != nil {
		return err
	}
	return printResult(c, points, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, "POINT\tTIME\tAGE\tSIZE\tADDED\tDISKS\tKEPT UNTIL")
		for _, p := range points {
			var disks []string
			for _, d := range p.Disks {
				disks = append(disks, d.Name)
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\n", shortID(p.ID), p.Time.Local().Format(time.DateTime), formatSeconds(p.AgeSeconds),
				formatBytes(p.Bytes), formatBytes(p.StoredBytes), shortCell(strings.Join(disks, ", ")), keptUntilText(p))
		}
	})
}

func pointText(p api.DRPoint) string {
	return fmt.Sprintf("point %s of %s (%s)", shortID(p.ID), p.Time.Local().Format(time.DateTime), formatAgo(&p.AgeSeconds))
}

func drTest(c *cli.Context) error {
	timeout, err := nonNegativeDuration(c, "timeout")
	if c.NArg() == 0 {
		_, err = exactArgs(c, "NAME")
	}
	if err = cmp.Or(err, rejectEmpty(c, "point", "console")); err != nil {
		return err
	}
	size, err := parseGuestSize(c)
	if err != nil {
		return err
	}
	networks, pools, err := parseMappings(c)
	if err != nil {
		return err
	}
	onProgress, done := drProgress(c)
	work, err := drClient(c).Test(c.Context, c.Args().First(), api.DRTestOptions{
		Also: c.Args().Tail(), Point: c.String("point"), Keep: c.Bool("keep"), Console: c.String("console"), TimeoutSeconds: timeout.Seconds(),
		Force: c.Bool("force"), Networks: networks, Pools: pools, GuestSize: size, AllowUnencrypted: c.Bool("allow-unencrypted"),
	}, onProgress)
	if done(); err != nil {
		return err
	}
	printWarnings(c, work.Warnings...)
	for _, g := range work.Started {
		if g.Failed != "" {
			err = api.Errorf(api.Failed, "%s fails its test from %s: %s", g.VM, pointText(g.Point), g.Failed).
				WithHint("--keep leaves it running, and --console names other text to wait for.")
		}
	}
	return cmp.Or(printResult(c, work, func(w *tabwriter.Writer) {
		for _, g := range work.Started {
			if g.Failed == "" {
				fmt.Fprintf(w, "%s %s from %s after %.1f s\n", g.VM, ifElse(c.Bool("keep"), "runs", "booted"), pointText(g.Point), g.Seconds)
			}
		}
	}), err)
}

func drPromote(c *cli.Context) error {
	networks, pools, err := parseMappings(c)
	if c.NArg() == 0 {
		_, err = exactArgs(c, "NAME")
	}
	if err = cmp.Or(err, rejectEmpty(c, "point", "as")); err != nil {
		return err
	}
	size, err := parseGuestSize(c)
	if err != nil {
		return err
	}
	onProgress, done := drProgress(c)
	work, err := drClient(c).Promote(c.Context, c.Args().First(), api.DRPromoteOptions{
		Also: c.Args().Tail(), Point: c.String("point"), As: c.String("as"), Networks: networks, Pools: pools,
		ConfirmSiteOff: c.Bool("confirm-site-off"), Force: c.Bool("force"), GuestSize: size, AllowUnencrypted: c.Bool("allow-unencrypted"),
	}, onProgress)
	if done(); err != nil {
		return err
	}
	printWarnings(c, work.Warnings...)
	return printResult(c, work, func(w *tabwriter.Writer) {
		for _, g := range work.Started {
			fmt.Fprintf(w, "%s runs here from %s\n", g.VM, pointText(g.Point))
		}
	})
}

func drMove(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	timeout, timeoutErr := nonNegativeDuration(c, "timeout")
	networks, pools, mapErr := parseMappings(c)
	switch err = cmp.Or(err, timeoutErr, mapErr, rejectEmpty(c, "to", "from", "as")); {
	case err != nil:
		return err
	case c.IsSet("to") == c.IsSet("from"):
		return usageErrorf(c, "give either --to or --from")
	case c.IsSet("to") && len(networks)+len(pools) > 0:
		return usageErrorf(c, "the site that gets the guest maps the names, with `vmctl dr accept --map`")
	}
	size, err := parseGuestSize(c)
	if err != nil {
		return err
	}
	onProgress, done := drProgress(c)
	work, err := drClient(c).Move(c.Context, args[0], api.DRMoveOptions{
		Here: c.IsSet("from"), As: c.String("as"), StopTimeoutSeconds: timeout.Seconds(), Networks: networks, Pools: pools, GuestSize: size,
		Force: c.Bool("force"),
	}, onProgress)
	if done(); err != nil {
		return err
	}
	printWarnings(c, work.Warnings...)
	return printResult(c, work, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s has moved to %s\n", work.VM, ifElse(c.IsSet("from"), "this site", "site "+c.String("to")))
	})
}
