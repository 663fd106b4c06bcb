package cli

import (
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/registry"
	"vmctl/vm/parse"
)

func haCommand() *cli.Command {
	return commandGroup("ha", "inspect and control high availability: ownership, leases and failover",
		haWhatIfCommand(), haDrillCommand(),
		&cli.Command{Name: "status", Usage: "show the owner, epoch and lease of every guest", Action: haStatus},
		&cli.Command{Name: "why", Usage: "explain why a guest is or is not running on this node", ArgsUsage: "VM", Action: haWhy},
		&cli.Command{
			Name: "promote", Usage: "fail a guest over to this node manually when its owner is off", ArgsUsage: "VM",
			Description: "Run the command on the node that has the guest's replica. First make sure that the owner is\n" +
				"powered off. If the owner still runs the guest, both copies write (split brain), and both are\n" +
				"damaged.\n\n" +
				"Use this command when:\n" +
				"   - the cluster has no witness, fencing or bias, so there is no automatic failover;\n" +
				"   - the local replica is missing writes. Such a guest never fails over automatically;\n" +
				"     'vmctl ha why VM' shows the state that it would start from;\n" +
				"   - a local guest is frozen because neither its partner nor the witness confirms its lease.\n" +
				"     It is then the partner that must be off.\n\n" +
				"The command is refused while that node is reachable. If a witness is reachable, it must agree.\n" +
				"In a grown cluster, every other node must answer, or be named with --confirm-off. If etcd has\n" +
				"lost its quorum with those nodes, only --remove-off-hosts helps. 'vmctl status' prints the command.",
			Flags: []cli.Flag{
				&cli.BoolFlag{Name: "confirm-peer-off", Usage: "confirm that the other node with a copy of the guest is powered off", DisableDefaultText: true},
				confirmOffFlag(),
				&cli.BoolFlag{
					Name: "remove-off-hosts", DisableDefaultText: true,
					Usage: "first remove the nodes that are off from the cluster, for good; they must stay off, or their guests run twice",
				},
				&cli.BoolFlag{Name: "accept-loss", Usage: "use a damaged replica as it is, because the owner is lost for good", DisableDefaultText: true},
			},
			Action: haPromote,
		},
		&cli.Command{
			Name: "mode", Usage: "show or set how a pair decides on failover when a node is unreachable", ArgsUsage: "[none|fence|bias]",
			Description: "The mode is for a pair. With three or more nodes, another node is the witness.\n\n" +
				"witness  A third machine provides quorum. This is the safest mode; `vmctl witness add` sets it.\n" +
				"fence    A node powers off its unreachable partner with a fencing device (fence: in the config\n" +
				"         file), then takes over its guests. Both nodes' devices must work when you set this.\n" +
				"bias     Guests fail over automatically only to NODE. The other node's guests freeze whenever\n" +
				"         NODE is unreachable, even if NODE has failed.\n" +
				"none     There is no automatic failover.",
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "bias", Usage: "in bias mode: the `NODE` that guests fail over to"},
				&cli.DurationFlag{
					Name: "delay", Value: 5 * time.Second,
					Usage: "in fence mode: the guests' owner may fence `TIME` before the other node; must exceed the fencing time",
				},
			},
			Action: haMode,
		},
		&cli.Command{
			Name: "timing", Usage: "show or set the lease duration, which determines how fast guests fail over", ArgsUsage: "[TIME]",
			Description: "TIME is the lease duration, from 0.5s to 30s; the default is 2s. An isolated node freezes its\n" +
				"guests when their leases expire. Their partners wait slightly longer before the failover.\n\n" +
				"A short lease suits hosts with a direct link. A long lease avoids failovers on a network with\n" +
				"occasional outages of a few seconds, for example during a switch firmware update.\n" +
				"Guests keep running while you change the duration.",
			Action: haTiming,
		},
		&cli.Command{
			Name: "fence-check", Usage: "test this node's fencing device by querying the other node's power state; changes nothing",
			Action: haFenceCheck,
		},
	)
}

// maxFenceDelay is the longest fencing delay that the lease protocol accepts.
const maxFenceDelay = time.Hour

func haMode(c *cli.Context) error {
	if c.NArg() == 0 {
		cluster, err := agentClient(c).Cluster(c.Context)
		if err != nil {
			return err
		}
		return printResult(c, cluster, func(w *tabwriter.Writer) { fmt.Fprintln(w, modeText(cluster)) })
	}
	args, err := exactArgs(c, "none|fence|bias")
	if err != nil {
		return err
	}
	if args[0] != "bias" && c.IsSet("bias") || args[0] != "fence" && c.IsSet("delay") {
		return usageErrorf(c, "mode %s: use --bias only with mode bias, and --delay only with mode fence", args[0])
	}
	change := api.ModeChange{Mode: args[0], Bias: c.String("bias")}
	switch args[0] {
	case "bias":
		if _, err := requiredFlag(c, "bias"); err != nil {
			return err
		}
	case "fence":
		delay, err := nonNegativeDuration(c, "delay")
		if err != nil {
			return err
		}
		if delay > maxFenceDelay {
			return usageErrorf(c, "--delay %s is too long: use at most %s", delay, maxFenceDelay)
		}
		change.DelaySeconds = delay.Seconds()
	}
	cluster, err := agentClient(c).SetMode(c.Context, change)
	if err != nil {
		return err
	}
	return printResult(c, cluster, func(w *tabwriter.Writer) { fmt.Fprintln(w, modeText(cluster)) })
}

func haTiming(c *cli.Context) error {
	if c.NArg() == 0 {
		cluster, err := agentClient(c).Cluster(c.Context)
		if err != nil {
			return err
		}
		return printResult(c, cluster, func(w *tabwriter.Writer) { fmt.Fprintln(w, timingText(cluster)) })
	}
	args, err := exactArgs(c, "TIME")
	if err != nil {
		return err
	}
	length, err := parse.Duration(args[0])
	if err != nil {
		return usageErrorf(c, "%v", err)
	}
	cluster, err := agentClient(c).SetLease(c.Context, length.Seconds())
	if err != nil {
		return err
	}
	return printResult(c, cluster, func(w *tabwriter.Writer) { fmt.Fprintln(w, timingText(cluster)) })
}

func timingText(cluster api.Cluster) string {
	text := fmt.Sprintf("a lease lasts %g s; guests fail over when their node is unreachable for %.1f s", cluster.LeaseSeconds, cluster.TakeoverSeconds)
	if cluster.TakeoverSeconds > 1.01*cluster.LeaseSeconds+0.45 { // the lease was just shortened, and the old, longer leases have not expired yet
		text += fmt.Sprintf(", and sooner once the earlier, longer leases have expired, in at most %.0f s", math.Ceil(cluster.TakeoverSeconds))
	}
	return text
}

func modeText(cluster api.Cluster) string {
	switch cluster.Mode {
	case "witness":
		if cluster.Grown {
			return "the witness of each pair of nodes is another node" + ifElse(cluster.Witness != nil, ", or the separate witness", "")
		}
		if cluster.Witness == nil {
			return "witness: this node does not know the witness yet"
		}
		return "witness: " + cluster.Witness.Addr + " decides failovers"
	case "fence":
		return fmt.Sprintf("fence: a node powers off its unreachable partner, then takes over its guests (the owner may fence %g s earlier)",
			cluster.FenceDelaySeconds)
	case "bias":
		return "bias: only " + cluster.Bias + " takes guests over automatically"
	}
	return "none: no automatic failover when a node dies"
}

func haFenceCheck(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	check, err := agentClient(c).CheckFence(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, check, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s: %s says that %s is %s\n", check.Node, check.Agent, check.Peer, check.Power)
	})
}

func haStatus(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	status, err := agentClient(c).HA(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, status, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "node %s, %s\n", status.Node, quorumText(1+len(status.Peers), status.Mode))
		if len(status.Guests) == 0 {
			fmt.Fprintln(w, "no guests yet")
			return
		}
		fmt.Fprintln(w, "VM\tOWNER\tEPOCH\tPROTECTION\tREPLICA\tLEASE\tVERDICT")
		for _, g := range status.Guests {
			replica := "-"
			switch {
			case g.Protection == "none":
			case g.Verdict == "elsewhere":
				replica = "on " + g.Partner
			default:
				replica = ifElse(g.Outdated, "outdated", "current") + ifElse(g.Partner != "", " on "+g.Partner, "")
			}
			fmt.Fprintf(w, "%s\t%s\t%d\t%s\t%s\t%s\t%s\n", g.VM, g.Owner, g.Epoch, g.Protection, replica, leaseText(g.Lease), g.Reason)
		}
	})
}

func leaseText(l *api.Lease) string {
	switch {
	case l == nil:
		return "-"
	case !l.Required:
		return "not needed"
	case l.RemainingSeconds <= 0:
		return "EXPIRED"
	}
	return fmt.Sprintf("%.1f s left", l.RemainingSeconds)
}

func haWhy(c *cli.Context) error {
	args, err := exactArgs(c, "VM")
	if err != nil {
		return err
	}
	why, err := agentClient(c).Why(c.Context, args[0])
	if err != nil {
		return err
	}
	return printResult(c, why, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s: %s\n%s\n", why.VM, why.Verdict, why.Reason)
		if why.Placement != "" {
			fmt.Fprintf(w, "placement: %s\n", why.Placement)
		}
		if why.Isolation != "" {
			fmt.Fprintf(w, "isolation %s\n", why.Isolation)
		}
		if r := why.Recovery; r != nil && r.Reason != "" {
			fmt.Fprintf(w, "%s: %s\n", r.State, r.Reason)
		}
		if why.Promote != nil {
			fmt.Fprintln(w)
			printPromotionAdvice(w, *why.Promote)
		} else if why.Fallback != nil {
			fmt.Fprintf(w, "after a manual failover the guest would start from %s\n", fallbackText(*why.Fallback))
		}
		if why.Promote == nil {
			fmt.Fprintln(w)
		}
		for _, e := range why.History {
			printEvent(w, e)
		}
	})
}

func haPromote(c *cli.Context) error {
	args, err := exactArgs(c, "VM")
	if err != nil {
		return err
	}
	off := commaList(c.StringSlice("confirm-off")...)
	if c.Bool("remove-off-hosts") {
		if err := removeOffHosts(c, args[0], off); err != nil {
			return err
		}
	}
	promote := agentClient(c).PromoteWithHostsOff
	if c.Bool("accept-loss") {
		promote = agentClient(c).PromoteAcceptingLoss
	}
	v, err := promote(c.Context, args[0], c.Bool("confirm-peer-off"), off)
	if err != nil {
		return err
	}
	return printResult(c, v, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s: owner %s, epoch %d, %s\n", v.Name, v.Owner, v.Epoch, v.State)
	})
}

// removeOffHosts gives up the nodes whose silence prevents a promotion. Each step is skipped once it is done, so the
// command can be repeated, also for the next guest.
func removeOffHosts(c *cli.Context, guestName string, off []string) error {
	client := agentClient(c)
	why, err := client.Why(c.Context, guestName)
	if err != nil {
		return err
	}
	cluster, err := client.Cluster(c.Context)
	switch {
	case err != nil:
		return err
	case cluster.Etcd == nil:
		return usageErrorf(c, "--remove-off-hosts is for a grown cluster")
	case why.Promote == nil || why.Promote.Node != cluster.Self:
		return api.Errorf(api.Conflict, "promote %s: it needs no manual failover to %s, or cannot have one, so no node was removed", guestName, cluster.Self).
			WithHint("See `vmctl ha why %s`.", guestName)
	}
	if c.Bool("confirm-peer-off") {
		off = append(slices.Clone(off), why.Promote.PeerOff)
	}
	var silent []string
	for _, m := range cluster.Members {
		switch isOff := slices.Contains(off, m.Name); {
		case isOff && m.Reachable:
			return api.Errorf(api.Unsafe, "promote %s: node %s answers, so it is not off", guestName, m.Name)
		case !isOff && !m.Reachable:
			return api.Errorf(api.Unsafe, "promote %s: node %s does not answer, and may run the guest", guestName, m.Name).
				WithHint("Make sure that the host is off, then name it with --confirm-off.")
		case isOff:
			silent = append(silent, m.Name)
		}
	}
	if len(silent) > 0 && why.Promote.RemovesHosts && !why.Promote.KeepsEtcd {
		if len(cluster.Etcd.URLs) > 0 {
			return api.Errorf(api.Unreachable, "promote %s: the external etcd is unavailable", guestName).
				WithHint("Repair it, or replace it with an embedded one: `%s`.", registry.RebuildCommandLine(silent))
		}
		if _, err := client.Rebuild(c.Context, api.RebuildOptions{ConfirmOff: silent}); err != nil {
			return err
		}
	}
	for _, node := range silent {
		if _, err := client.RemoveNode(c.Context, node, true); err != nil {
			return err
		}
		fmt.Fprintf(c.App.ErrWriter, "vmctl: node %s is removed from the cluster\n", node)
	}
	return nil
}

// fallbackText describes the older state from which a guest would start if the user forced a
// failover to its out-of-sync replica with `vmctl ha promote`.
func fallbackText(f api.ReplicaFallbackState) string {
	what := map[string]string{
		api.FallbackCheckpoint: "its last checkpoint",
		api.FallbackDisks:      "its disks as they were when they were last complete",
		api.FallbackNothing:    "disks that mix old and new data, because no older state is kept until the resync is complete",
	}[f.To]
	if what == "" { // a newer node sent a value that this release does not know
		what = f.To
	}
	if f.Time != nil && f.AgeSeconds != nil {
		what += fmt.Sprintf(", from %s, %s ago", f.Time.Local().Format(time.DateTime), formatSeconds(*f.AgeSeconds))
	}
	if f.Unflushed {
		what += ", without up to a second of the last writes"
	}
	if f.Bytes > 0 {
		what += fmt.Sprintf(" (uses %s of disk space)", formatBytes(f.Bytes))
	}
	return what
}

func haWhatIfCommand() *cli.Command {
	return &cli.Command{
		Name: "what-if", Usage: "show what would happen to each guest if a node, a part of it or the witness failed", ArgsUsage: "NODE|witness",
		Description: "Every guest is listed, running or stopped. A guest that would not get what its protection level\n" +
			"promises is marked as lost. 'vmctl status' says PROTECTED if no single failure loses a guest.",
		Flags: []cli.Flag{&cli.StringFlag{
			Name: "failure", Value: api.FailurePower,
			Usage: "the `PART` that the node loses: power, uplink, disk, or link (the path that replication uses)",
		}},
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "NODE")
			if err != nil {
				return err
			}
			var all []api.FailoverPrediction
			if failure := c.String("failure"); failure == api.FailurePower {
				all, err = api.WhatIf(c.Context, agentClient(c), args[0])
			} else {
				all, err = api.WhatIfComponent(c.Context, agentClient(c), args[0], failure)
			}
			if err != nil {
				return err
			}
			return printResult(c, all, func(w *tabwriter.Writer) {
				fmt.Fprintln(w, "GUEST\tOUTCOME\tDECIDED BY\tREASON")
				for _, o := range all {
					fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", o.VM, o.Fate, o.Node, ifElse(o.Lost, "LOST: ", "")+o.Reason)
				}
			})
		},
	}
}

// printPromotionAdvice explains how to fail guests over manually and what each guest would lose.
// The text is kept short, because an operator reads it during an outage.
func printPromotionAdvice(w io.Writer, promotions ...api.ManualFailoverAdvice) {
	if len(promotions) == 0 {
		return
	}
	var off []string
	for _, o := range promotions {
		off = append(append(off, o.PeerOff), o.AlsoOff...)
	}
	slices.Sort(off)
	off = slices.Compact(off)
	peer := strings.Join(off, " or ")
	if why := promotions[0].CutOff; why != "" {
		fmt.Fprintf(w, "%s. Check its cable and network switch first: once they are fixed, no command is needed.\n\n", why)
	}
	if len(off) == 1 {
		fmt.Fprintf(w, "Is host %s switched off? Check it. If it is off, run on this host:\n\n", peer)
	} else {
		fmt.Fprintf(w, "Are the hosts %s switched off? Check them. If they are off, run on this host:\n\n", strings.Join(off, " and "))
	}
	for _, o := range promotions {
		fmt.Fprintf(w, "    %s\n      %s.\n", o.Command, o.Cost)
	}
	fmt.Fprintf(w, "\nDo not do this if %s is still running: two copies of a guest would write, and both would be damaged.\n", peer)
	if slices.ContainsFunc(promotions, func(o api.ManualFailoverAdvice) bool { return o.RemovesHosts }) {
		fmt.Fprintf(w, "etcd cannot rule out a newer replica elsewhere, so the command removes %s from the cluster for good. "+
			"If you can switch the hosts on again, do that instead. "+
			"Otherwise keep them off: while they reach only each other, they cannot know of that, and run their guests.\n\n", strings.Join(off, " and "))
		return
	}
	fmt.Fprintf(w, "Alternatively, switch %s on again; then no command is needed. "+
		"If you do run the command, switch that host on only once it can reach this one.\n\n", peer)
}
