package cli

import (
	"fmt"
	"math"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

func haCommand() *cli.Command {
	return commandGroup("ha", "see and control which node may run a guest",
		haWhatIfCommand(),
		&cli.Command{Name: "status", Usage: "show the owner, epoch and lease of every guest", Action: haStatus},
		&cli.Command{Name: "why", Usage: "explain why a guest runs, or does not run, on this node", ArgsUsage: "VM", Action: haWhy},
		&cli.Command{
			Name: "promote", Usage: "take a guest over by hand when the peer is off", ArgsUsage: "VM",
			Description: "First make sure that the peer is switched off. If the peer still runs the guest, two copies of the guest\n" +
				"write, and both are damaged.\n\n" +
				"Use this command\n" +
				"   - when the pair has no third vote, so that there is no automatic takeover;\n" +
				"   - when the replica here lacks writes. Such a guest is never taken over automatically.\n" +
				"     'vmctl ha why VM' shows what the guest would start from;\n" +
				"   - when a guest of this node is frozen, because neither peer nor witness confirms its lease.\n\n" +
				"The command is refused while this node hears the peer. If a witness answers, it must agree.\n\n" +
				"Example:\n   vmctl ha promote till --confirm-peer-off",
			Flags:  []cli.Flag{&cli.BoolFlag{Name: "confirm-peer-off", Usage: "confirm that you checked that the peer is switched off", DisableDefaultText: true}},
			Action: haPromote,
		},
		&cli.Command{
			Name: "mode", Usage: "show or set what decides about a takeover when a node is silent", ArgsUsage: "[none|fence|bias]",
			Description: "witness  a third machine has the third vote. This is the safest mode. `vmctl witness add` sets it.\n" +
				"fence    the other node switches a silent node off with a fencing device (section fence: of the\n" +
				"         config file), then takes its guests over. The devices of both nodes must work now.\n" +
				"bias     only NODE takes guests over automatically. Guests of the other node freeze whenever\n" +
				"         NODE is silent, even if NODE has died.\n" +
				"none     no automatic takeover\n\n" +
				"Examples:\n   vmctl ha mode fence --delay 5s\n   vmctl ha mode bias --bias node-a",
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "bias", Usage: "mode bias: the `NODE` that takes guests over"},
				&cli.DurationFlag{Name: "delay", Value: 5 * time.Second, Usage: "mode fence: the owner of the guests may fence `TIME` before the peer; use more than fencing takes"},
			},
			Action: haMode,
		},
		&cli.Command{
			Name: "timing", Usage: "show or set how soon a silent node's guests are taken over", ArgsUsage: "[TIME]",
			Description: "TIME is how long a lease lasts: from 0.5s to 30s, 2s if you set nothing. The peer waits a little\n" +
				"longer than that before it takes a guest over; a node that is cut off freezes its guests at the end.\n\n" +
				"A short lease suits hosts with a cable of their own between them. A long one suits a network that is\n" +
				"away for some seconds now and then, for example while a switch updates itself: nothing moves meanwhile.\n" +
				"Guests keep running while you change it.\n\n" +
				"Examples:\n   vmctl ha timing\n   vmctl ha timing 0.5s",
			Action: haTiming,
		},
		&cli.Command{
			Name: "fence-check", Usage: "test the fencing device of this node: is the peer on or off? Changes nothing",
			Action: haFenceCheck,
		},
	)
}

// maxFenceDelay is the longest fencing delay that the lease core accepts.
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
	text := fmt.Sprintf("a lease lasts %g s; guests of a node that is silent for %.1f s are taken over", cluster.LeaseSeconds, cluster.TakeoverSeconds)
	if cluster.TakeoverSeconds > 1.01*cluster.LeaseSeconds+0.45 { // longer than the current lease requires
		text += fmt.Sprintf(", and sooner when the longer leases have ended, in %.0f s at most", math.Ceil(cluster.TakeoverSeconds))
	}
	return text
}

func modeText(cluster api.Cluster) string {
	switch cluster.Mode {
	case "witness":
		if cluster.Witness == nil {
			return "witness: this node does not know the witness yet"
		}
		return "witness: " + cluster.Witness.Addr + " has the third vote"
	case "fence":
		return fmt.Sprintf("fence: the other node switches a silent node off, then takes its guests over (the owner may fence %g s earlier)", cluster.FenceDelaySeconds)
	case "bias":
		return "bias: only " + cluster.Bias + " takes guests over automatically"
	}
	return "none: no automatic takeover when a node dies"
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
		fmt.Fprintf(w, "node %s, mode %s\n", status.Node, status.Mode)
		if len(status.Guests) == 0 {
			fmt.Fprintln(w, "no guests yet")
			return
		}
		fmt.Fprintln(w, "VM\tOWNER\tEPOCH\tPROTECTION\tREPLICA\tLEASE\tVERDICT")
		for _, g := range status.Guests {
			replica := "-"
			if g.Protection != "none" {
				replica = ifElse(g.Outdated, "outdated", "current")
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
			fmt.Fprintf(w, "after `vmctl ha promote` it would begin from %s\n", fallbackText(*why.Fallback))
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
	v, err := agentClient(c).Promote(c.Context, args[0], c.Bool("confirm-peer-off"))
	if err != nil {
		return err
	}
	return printResult(c, v, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s: owner %s, epoch %d, %s\n", v.Name, v.Owner, v.Epoch, v.State)
	})
}
