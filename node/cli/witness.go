package cli

import (
	"fmt"
	"os"
	"text/tabwriter"

	"github.com/coreos/go-systemd/v22/daemon"
	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/transport"
	"vmctl/node/unlock"
	"vmctl/node/witness"
)

func witnessCommand() *cli.Command {
	stateDir := &cli.StringFlag{Name: "state-dir", Value: witness.DefaultStateDir, Usage: "`DIR` for the witness's votes and identity"}
	return commandGroup("witness", "run and manage the witness, a third machine that provides quorum for a pair",
		&cli.Command{
			Name: "run", Usage: "run a witness in the foreground; one witness can serve many clusters",
			Description: "A witness votes but runs no guests, and needs very little CPU and memory. Run it on a third\n" +
				"machine that fails independently of the nodes. A small remote machine is sufficient.\n" +
				"A cluster of three or more nodes needs no witness.",
			Flags: []cli.Flag{
				stateDir,
				&cli.StringFlag{Name: "listen", Value: witness.DefaultListen, Usage: "listen for nodes on `ADDR:PORT`"},
				&cli.StringFlag{Name: "name", Usage: "`NAME` of this witness; default: the host name"},
			},
			Action: witnessRun,
		},
		&cli.Command{
			Name: "token", Usage: "print the token for adding this witness to a cluster; run this on the witness",
			Flags: []cli.Flag{
				stateDir,
				&cli.StringFlag{Name: "cluster", Usage: "print the token that replaces the pinned keys of the cluster with this `NAME` or ID"},
			},
			Action: witnessToken,
		},
		&cli.Command{
			Name: "add", Usage: "add the witness at ADDR:PORT to this cluster", ArgsUsage: "[ADDR:PORT]",
			Description: "ADDR:PORT defaults to the address in the token. The cluster's own witness needs no token at a new\naddress.",
			Flags:       []cli.Flag{&cli.StringFlag{Name: "token", Usage: "the `TOKEN` that `vmctl witness token` printed on the witness"}},
			Action:      witnessAdd,
		},
		&cli.Command{Name: "remove", Usage: "remove the witness; a pair then has no automatic failover", Action: witnessRemove},
		&cli.Command{Name: "status", Usage: "show the witness of this cluster", Action: witnessStatus},
	)
}

func witnessRun(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	name := c.String("name")
	if name == "" {
		host, err := os.Hostname()
		if err != nil {
			return api.Errorf(api.Usage, "read the host name: %v", err).WithHint("Give one with --name.")
		}
		name = host
	}
	config := witness.Config{Name: name, StateDir: c.String("state-dir"), Listen: c.String("listen"), Log: logger(c)}
	if !unlock.WaitForWitness(c.Context, config.Log, config.StateDir) {
		return nil
	}
	return witness.Run(c.Context, config, func(addr string) {
		config.Log.Info("witness is ready", "name", name, "listen", addr)
		_, _ = daemon.SdNotify(false, daemon.SdNotifyReady)
	})
}

func witnessToken(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	token, command, err := witness.Invitation(c.String("state-dir"), c.String("cluster"))
	if err != nil {
		return err
	}
	defer printTokenCommand(c, "On any host of the cluster, run", command)
	return printResult(c, map[string]string{"token": token, "command": command}, func(w *tabwriter.Writer) { fmt.Fprintln(w, token) })
}

func witnessAdd(c *cli.Context) error {
	addr, token, err := addrAndToken(c, transport.WitnessToken)
	if err != nil {
		return err
	}
	added, err := agentClient(c).AddWitness(c.Context, addr, token)
	if err != nil {
		return err
	}
	return printResult(c, added, func(w *tabwriter.Writer) {
		role := ifElse(len(otherNodes(c)) > 1, "now votes when no node can", "now decides failovers")
		fmt.Fprintf(w, "witness %s at %s %s\n", added.Name, added.Addr, role)
	})
}

func witnessRemove(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	if err := agentClient(c).RemoveWitness(c.Context); err != nil {
		return err
	}
	return printResult(c, struct{}{}, func(w *tabwriter.Writer) {
		if len(otherNodes(c)) > 1 {
			fmt.Fprintln(w, "witness removed; the nodes are each other's witnesses, so guests still fail over")
			return
		}
		fmt.Fprintln(w, "witness removed; if a node fails, fail its guests over with `vmctl ha promote`")
	})
}

func witnessStatus(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	cluster, err := agentClient(c).Cluster(c.Context)
	if err != nil {
		return err
	}
	if cluster.Witness == nil {
		hint := ifElse(len(cluster.Members) > 2, "Its nodes are each other's witnesses.", "Add one: `vmctl witness add ADDR:PORT --token TOKEN`.")
		return api.Errorf(api.NotFound, "cluster %s has no witness", cluster.Name).WithHint("%s", hint)
	}
	x := *cluster.Witness
	return printResult(c, x, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "witness %s at %s: %s, %s\n", x.Name, x.Addr, ifElse(x.Reachable, "reachable", "NOT REACHABLE"), lastSeenText(x.SeenAgo))
	})
}
