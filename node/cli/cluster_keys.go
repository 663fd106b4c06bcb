package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func revokeCommand() *cli.Command {
	return &cli.Command{
		Name: "revoke", Usage: "shut out a stolen or discarded host, and list what else it knew", ArgsUsage: "NODE",
		Description: "The other nodes, the witness and etcd refuse the host from now on. The cluster gets a new CA, and all\n" +
			"join tokens end. The host's guests fail over as after its failure. To come back, it must join anew.\n" +
			"Repeat the command to see who has yet to confirm.",
		Flags: []cli.Flag{&cli.StringFlag{
			Name: "witness-token", Usage: "replace the witness's pins, with the `TOKEN` from 'vmctl witness token --cluster NAME'",
		}},
		Action: clusterRevoke,
	}
}

func rotateKeysCommand() *cli.Command {
	return &cli.Command{
		Name: "rotate-keys", Usage: "replace the cluster's CA and the keys of all nodes",
		Description: "Guests keep running and stay protected. A node or witness that is away follows when it returns.\n" +
			"All join tokens end, and the etcd of a grown cluster restarts.",
		Action: clusterRotateKeys,
	}
}

func clusterRevoke(c *cli.Context) error {
	args, err := exactArgs(c, "NODE")
	if err == nil {
		err = confirmRevocation(c, args[0])
	}
	if err != nil {
		return err
	}
	cluster, err := agentClient(c).Revoke(c.Context, api.RevokeOptions{Node: args[0], WitnessToken: c.String("witness-token")})
	if err != nil {
		return err
	}
	printWarnings(c, cluster.Warnings...)
	return printResult(c, cluster, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "the host of node %s is revoked%s\n", args[0], ifElse(len(cluster.Keys.Pending) == 0, " everywhere, and the cluster has a new CA", ""))
		printKeys(w, cluster)
	})
}

// confirmRevocation guards a person against the wrong name: a stolen host rarely answers.
func confirmRevocation(c *cli.Context, node string) error {
	if !isTerminal(c.App.Reader) || !isTerminal(c.App.ErrWriter) {
		return nil
	}
	cluster, err := agentClient(c).Cluster(c.Context)
	if node == cluster.Self || !slices.ContainsFunc(cluster.Members, func(m api.Member) bool { return m.Name == node && m.Reachable && !m.Revoked }) {
		return err
	}
	if fmt.Fprintf(c.App.ErrWriter, "Node %s answers. It will power off its guests, and must join anew. Continue? [y/N] ", node); !readConfirmation(c.App.Reader) {
		return api.Errorf(api.Failed, "node %s was not revoked", node)
	}
	return nil
}

func clusterRotateKeys(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	cluster, err := agentClient(c).RotateKeys(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, cluster, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, ifElse(len(cluster.Keys.Pending) == 0, "the cluster has a new CA, and every node a new key", "the rotation is stored, and continues by itself"))
		printKeys(w, cluster)
	})
}

// printKeys prints what is left to do about the keys, for the cluster and for its administrator.
func printKeys(w io.Writer, cluster api.Cluster) {
	switch keys := cluster.Keys; {
	case len(keys.Pending) > 0:
		fmt.Fprintln(w, "\nformer keys may still be accepted:")
		for _, holdup := range keys.Pending {
			fmt.Fprintf(w, "  %s %s\n", holdup.Name, holdup.Reason)
		}
	case len(keys.Unpinned) > 0:
		fmt.Fprintf(w, "\nnot known to pin the nodes' keys yet: %s\n", strings.Join(keys.Unpinned, ", "))
	}
	if len(cluster.Exposed) > 0 {
		fmt.Fprintln(w, "\nunless its drives are encrypted or wiped, the former host gives away:")
	}
	for _, e := range cluster.Exposed {
		fmt.Fprintf(w, "  %s\n      %s\n", e.What, e.Remedy)
	}
}
