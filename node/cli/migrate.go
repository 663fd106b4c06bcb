package cli

import (
	"encoding/json"
	"fmt"
	"strings"

	"github.com/urfave/cli/v2"

	phase "vmctl/migrate"
	"vmctl/node/api"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

func migrateCommand() *cli.Command {
	return &cli.Command{
		Name: "migrate", Usage: "live-migrate a guest to another node", ArgsUsage: "VM",
		Description: "The guest keeps running, with its memory, disks and network identity. If anything fails before\n" +
			"the switchover, or you press Ctrl-C, the guest stays where it is. An unprotected guest takes\n" +
			"its disks along; its snapshots are copied. A stopped guest is migrated without being started.\n\n" +
			"With --output json, progress and result are printed as one JSON object per line.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "to", Usage: "migrate to `NODE`; default: the guest's partner, or the best node"},
			&cli.BoolFlag{
				Name: "dry-run", Usage: "check whether the guest can be migrated and list all obstacles, without migrating", DisableDefaultText: true,
			},
			&cli.BoolFlag{Name: "protect", Usage: "keep the guest protected at level resume after the migration", DisableDefaultText: true},
			&cli.StringFlag{
				Name: "mode", Value: api.MovePrecopy,
				Usage: "`MODE`: precopy (copy while running), stop (copy while paused) or postcopy (switch over first)",
			},
			&cli.StringFlag{Name: "downtime", Value: "100ms", Usage: "target downtime: pause the guest for at most `TIME`"},
			&cli.StringFlag{Name: "max-downtime", Value: "2s", Usage: "accept a downtime of up to `TIME` if the guest dirties memory too fast for --downtime"},
			&cli.StringFlag{
				Name: "max-slowdown", Value: fmt.Sprintf("%v%%", 100*phase.DefaultSlowdown),
				Usage: "throttle such a guest by at most `PERCENT` so that the migration converges",
			},
			&cli.StringFlag{Name: "max-bandwidth", Usage: "limit the transfer of disks and memory to `SIZE` per second; default: no limit"},
			&cli.StringFlag{Name: "timeout", Usage: "cancel the migration if the copy takes longer than `TIME`; default: no limit"},
			forceFlag("skip the checks of free memory, host labels and networks, and the verification after a crash"),
		},
		Action: migrateGuest,
	}
}

func migrateGuest(c *cli.Context) error {
	args, err := exactArgs(c, "VM")
	if err != nil {
		return err
	}
	options, err := migrationOptions(c)
	if err != nil {
		return err
	}
	lines := json.NewEncoder(c.App.Writer)
	line := newProgressLine(c)
	ctx, show, done := confirmInterrupt(c, fmt.Sprintf("Cancel the migration? %s stays where it was, unless it has already switched over.", args[0]))
	defer done()
	warned := 0 // warnings printed so far; each update repeats all earlier warnings
	showUpdate := func(warnings []string, progress string) {
		for ; warned < len(warnings) && !isJSONOutput(c); warned++ {
			line.Clear()
			printWarnings(c, warnings[warned])
		}
		line.Set(progress)
	}
	m, err := agentClient(c).Migrate(ctx, args[0], options, func(m api.Migration) error {
		if isJSONOutput(c) {
			return lines.Encode(m)
		}
		show(func() { showUpdate(m.Warnings, migrationProgress(m)) })
		return nil
	})
	showUpdate(m.Warnings, "")
	if ctx.Err() != nil {
		fmt.Fprintln(c.App.ErrWriter, interruptedMigrationText(args[0], options.Mode, m))
		return ctx.Err()
	}
	if err != nil {
		return err
	}
	if isJSONOutput(c) {
		return nil
	}
	if m.Phase == api.MigrationChecked {
		fmt.Fprintf(c.App.Writer, "%s can be migrated to node %s\n", m.VM, m.To)
		return nil
	}
	var total float64
	var times []string
	for _, p := range m.Phases {
		total += p.Seconds
		times = append(times, fmt.Sprintf("%s %.2f s", p.Phase, p.Seconds))
	}
	switch {
	case m.Stopped:
		fmt.Fprintf(c.App.Writer, "%s is stopped, and belongs to node %s, after %.1f s\n", m.VM, m.To, total)
	case m.Paused:
		fmt.Fprintf(c.App.Writer, "%s is paused on node %s, after %.1f s\n", m.VM, m.To, total)
	default:
		fmt.Fprintf(c.App.Writer, "%s runs on node %s, after %.1f s; downtime was %.2f s\n", m.VM, m.To, total, m.DowntimeSeconds)
	}
	fmt.Fprintf(c.App.ErrWriter, "(%s)\n", strings.Join(times, ", "))
	return nil
}

// interruptedMigrationText describes what happens to a guest after Ctrl-C. last is the last status
// received from the agent.
func interruptedMigrationText(name, mode string, last api.Migration) string {
	if last.Phase == string(phase.Activation) || last.Phase == string(phase.PostCopy) {
		caveat := ""
		if mode == api.MovePostcopy && !last.Stopped {
			caveat = fmt.Sprintf(" Keep node %s up until all memory has been transferred.", last.From)
		}
		return fmt.Sprintf("It is too late to cancel the migration: %s belongs to node %s.%s See `vmctl vm show %s`.", name, last.To, caveat, name)
	}
	return fmt.Sprintf("The migration was cancelled. %s stays where it was, unless it had just switched over: see `vmctl vm show %s`.", name, name)
}

func migrationOptions(c *cli.Context) (api.MigrationOptions, error) {
	options := api.MigrationOptions{To: c.String("to"), Protect: c.Bool("protect"), DryRun: c.Bool("dry-run"), Force: c.Bool("force"), Mode: c.String("mode")}
	for name, into := range map[string]*float64{
		"timeout": &options.TimeoutSeconds, "downtime": &options.DowntimeSeconds, "max-downtime": &options.MaxDowntimeSeconds,
	} {
		if c.String(name) == "" {
			continue
		}
		duration, err := parse.Duration(c.String(name))
		if err != nil {
			return options, usageErrorf(c, "--%s: %v", name, err)
		}
		*into = duration.Seconds()
	}
	switch { // keep downtime <= max-downtime by adjusting the flag that the user did not set
	case !c.IsSet("max-downtime"):
		options.MaxDowntimeSeconds = max(options.MaxDowntimeSeconds, options.DowntimeSeconds)
	case !c.IsSet("downtime"):
		options.DowntimeSeconds = min(options.MaxDowntimeSeconds, options.DowntimeSeconds)
	}
	part, percent := strings.CutSuffix(c.String("max-slowdown"), "%")
	slowdown, err := parse.Number(part)
	switch {
	case err != nil:
		return options, usageErrorf(c, "--max-slowdown: %q is not a percentage, such as 50%%", c.String("max-slowdown"))
	case !percent && slowdown > 0 && slowdown < 1:
		return options, usageErrorf(c, "--max-slowdown: %s may mean %v %% or %v %%: add a %% sign to the value that you mean", part, 100*slowdown, slowdown)
	}
	options.MaxSlowdown = slowdown / 100
	if c.IsSet("max-bandwidth") {
		size, err := specs.ParseSize(c.String("max-bandwidth"))
		if err != nil {
			return options, usageErrorf(c, "--max-bandwidth: %v", err)
		}
		options.MaxBandwidth = int64(size)
	}
	if err := options.Check(); err != nil {
		return options, usageErrorf(c, "%v", err)
	}
	return options, nil
}

func migrationProgress(m api.Migration) string {
	switch {
	case m.Over():
		return ""
	case m.Phase == string(phase.PostCopy) && (m.SentBytes > 0 || m.MemoryProgress > 0):
		return fmt.Sprintf("%s: %s, %.0f %% of its memory, %.0f MB sent", m.VM, m.Phase, 100*m.MemoryProgress, float64(m.SentBytes)/1e6)
	case m.Phase == api.PhaseMovingReplica:
		return fmt.Sprintf("%s: its replica moves, %.0f %% of its disks%s", m.VM, 100*m.Progress, remainingText(m.RemainingSeconds))
	case m.Phase != string(phase.PreCopy):
		return m.VM + ": " + m.Phase
	case m.Progress < 1:
		return fmt.Sprintf("%s: %s, %.0f %% of its disks%s", m.VM, m.Phase, 100*m.Progress, remainingText(m.RemainingSeconds))
	case m.MemoryProgress < 1:
		return fmt.Sprintf("%s: %s, %.0f %% of its memory, %.0f MB sent", m.VM, m.Phase, 100*m.MemoryProgress, float64(m.SentBytes)/1e6)
	}
	return fmt.Sprintf("%s: %s, round %d, downtime %.2f s, dirty %.1f MB/s, link %.1f MB/s",
		m.VM, m.Phase, m.Rounds, m.ExpectedDowntimeSeconds, float64(m.WrittenPerSecond)/1e6, float64(m.LinkPerSecond)/1e6)
}
