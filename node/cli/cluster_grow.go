package cli

import (
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

// growthCommands returns the subcommands of `vmctl cluster` for more than two nodes.
func growthCommands() []*cli.Command {
	return []*cli.Command{
		{
			Name: "grow", Usage: "turn a pair into a cluster that up to 16 nodes can join",
			Description: "Guests keep running. The nodes run an embedded etcd, on the 4th and 5th port after their own.\n" +
				"No failover depends on it.",
			Flags: etcdFlags(), Action: clusterGrow,
		},
		{
			Name: "set", Usage: "change the settings of a grown cluster",
			Flags: []cli.Flag{&cli.StringFlag{
				Name: "reprotect-after", Usage: "give a guest a new replica when its partner has been unreachable for `TIME`; at first 5m",
			}},
			Action: clusterSet,
		},
		{
			Name: "remove", Usage: "remove another node from the cluster", ArgsUsage: "NODE",
			Description: "A node that answers must be in maintenance and own no guest. Guests whose replica is there get\n" +
				"a new one. A pair can remove only a host that is off. A new host can then join under the same name.\n\n" +
				"Nothing verifies --confirm-off. A removed host that is on runs its guests until it learns of its\n" +
				"removal, so they may run twice. Removed hosts that reach only each other never learn of it.",
			Flags: []cli.Flag{&cli.BoolFlag{
				Name: "confirm-off", Usage: "confirm that the unreachable host is powered off, and stays off", DisableDefaultText: true,
			}},
			Action: clusterRemove,
		},
		{Name: "shrink", Usage: "turn a grown cluster of two nodes into a pair, without etcd", Action: clusterShrink},
		{
			Name: "rebuild", Usage: "replace a lost etcd with a new one, from the nodes' own databases",
			Description: "Guests keep running. The command also changes between the embedded and an external etcd.",
			Flags:       append([]cli.Flag{confirmOffFlag()}, etcdFlags()...), Action: clusterRebuild,
		},
	}
}

func confirmOffFlag() cli.Flag {
	return &cli.StringSliceFlag{Name: "confirm-off", Usage: "in a grown cluster: confirm that the unreachable `NODE` is powered off, and stays off; repeat it for each"}
}

func etcdFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{Name: "etcd", Usage: "use the existing etcd at `URL`, or at several, separated by commas"},
		&cli.StringFlag{Name: "etcd-ca", Usage: "with --etcd: trust the CA certificate in `FILE`"},
		&cli.StringFlag{Name: "etcd-cert", Usage: "with --etcd: present the client certificate in `FILE`"},
		&cli.StringFlag{Name: "etcd-key", Usage: "with --etcd: the certificate's key is in `FILE`"},
	}
}

// maxPEMSize limits a certificate or key file.
const maxPEMSize = 64 << 10

func externalEtcd(c *cli.Context) (*api.ExternalEtcd, error) {
	etcd := &api.ExternalEtcd{URLs: commaList(c.String("etcd"))}
	for flag, content := range map[string]*string{"etcd-ca": &etcd.CA, "etcd-cert": &etcd.Cert, "etcd-key": &etcd.Key} {
		if !c.IsSet(flag) {
			continue
		}
		if !strings.HasPrefix(c.String("etcd"), "https://") {
			return nil, usageErrorf(c, "--%s needs --etcd with an https URL", flag)
		}
		data, err := parse.ReadTextFile(c.String(flag))
		if err != nil {
			return nil, usageErrorf(c, "--%s: %v", flag, err)
		}
		if len(data) > maxPEMSize {
			return nil, usageErrorf(c, "--%s: cannot read %s as a PEM file of at most 64 KiB", flag, c.String(flag))
		}
		*content = string(data)
	}
	if !c.IsSet("etcd") {
		return nil, nil
	}
	return etcd, nil
}

func commaList(values ...string) []string {
	return parse.List(strings.Join(values, ","))
}

func printChangedCluster(c *cli.Context, cluster api.Cluster, err error) error {
	if err != nil {
		return err
	}
	printWarnings(c, cluster.Warnings...)
	return printResult(c, cluster, func(w *tabwriter.Writer) { printClusterTable(w, cluster) })
}

func clusterGrow(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	etcd, err := externalEtcd(c)
	if err != nil {
		return err
	}
	cluster, err := agentClient(c).Grow(c.Context, api.GrowOptions{Etcd: etcd})
	return printChangedCluster(c, cluster, err)
}

func clusterSet(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	text, err := requiredFlag(c, "reprotect-after")
	if err != nil {
		return err
	}
	after, err := parse.Duration(text)
	if err != nil {
		return usageErrorf(c, "--reprotect-after: %v", err)
	}
	cluster, err := agentClient(c).SetClusterOptions(c.Context, api.ClusterOptions{ReprotectAfterSeconds: after.Seconds()})
	return printChangedCluster(c, cluster, err)
}

func clusterRemove(c *cli.Context) error {
	args, err := exactArgs(c, "NODE")
	if err != nil {
		return err
	}
	cluster, err := agentClient(c).RemoveNode(c.Context, args[0], c.Bool("confirm-off"))
	return printChangedCluster(c, cluster, err)
}

func clusterShrink(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	cluster, err := agentClient(c).Shrink(c.Context)
	return printChangedCluster(c, cluster, err)
}

func clusterRebuild(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	etcd, err := externalEtcd(c)
	if err != nil {
		return err
	}
	cluster, err := agentClient(c).Rebuild(c.Context, api.RebuildOptions{ConfirmOff: commaList(c.StringSlice("confirm-off")...), Etcd: etcd})
	return printChangedCluster(c, cluster, err)
}

// printGrown describes the etcd and the settings of a grown cluster.
func printGrown(w io.Writer, cluster api.Cluster) {
	if cluster.Etcd == nil {
		return
	}
	where := "on " + strings.Join(cluster.Etcd.Members, ", ")
	if len(cluster.Etcd.URLs) > 0 {
		where = "at " + strings.Join(cluster.Etcd.URLs, ", ")
	}
	if cluster.Etcd.Problem != "" {
		where += "; " + cluster.Etcd.Problem
	}
	delay := time.Duration(cluster.ReprotectAfterSeconds * float64(time.Second))
	fmt.Fprintf(w, "\netcd runs %s\na guest gets a new replica when its partner has been unreachable for %v\n", where, delay)
}
