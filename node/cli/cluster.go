package cli

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/transport"
)

func clusterCommand() *cli.Command {
	listen := &cli.StringFlag{Name: "listen", Usage: "listen for the other nodes on `ADDR[:PORT]`", DefaultText: "as configured, or port 7440 of all addresses"}
	return commandGroup("cluster", "create, join, grow and inspect a cluster", append([]*cli.Command{
		{
			Name: "init", Usage: "create a cluster, and print the command with which a second host joins", ArgsUsage: "NAME",
			Description: "On a new host, 'init' and 'join' also enable and start the agent's service.",
			Flags:       []cli.Flag{listen}, Action: clusterInit,
		},
		{Name: "token", Usage: "create a join token, valid for one node and one hour", Action: clusterToken},
		{
			Name: "join", Usage: "join the cluster of the node at ADDR:PORT", ArgsUsage: "[ADDR:PORT]",
			Description: "ADDR:PORT defaults to the address in the token. A member needs no token to find another one at a\nnew address.",
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "token", Usage: "join `TOKEN`, as printed by `vmctl cluster token` on that node"}, listen,
				switchFlag("allow-unencrypted", "mix encrypted and unencrypted hosts, although every host stores the cluster's and the backups' keys"),
			},
			Action: clusterJoin,
		},
		{Name: "status", Usage: "show the nodes and the witness", Action: clusterStatus},
		clusterShutdownCommand(),
		{
			Name: "leave", Usage: "remove this node from its cluster",
			Description: "First turn off protection for every guest ('vmctl vm set NAME --protection none'). The guests\n" +
				"keep running where they are, and this node forgets the guests of the other node. That node is\n" +
				"not notified, and reports this node as lost until it also leaves the cluster.\n\n" +
				"A node of a grown cluster cannot leave while another node answers. Use 'vmctl cluster remove'.",
			Action: clusterLeave,
		},
		resolveCommand(), revokeCommand(), rotateKeysCommand(),
	}, growthCommands()...)...)
}

func clusterInit(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	if err := startPackagedAgent(c); err != nil {
		return err
	}
	cluster, err := agentClient(c).InitListening(c.Context, args[0], c.String("listen"))
	if err != nil {
		return err
	}
	printWarnings(c, cluster.Warnings...)
	return printResult(c, cluster, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "cluster %s created; this node is %s\n", cluster.Name, cluster.Self)
		if token, err := agentClient(c).NewToken(c.Context); err == nil && token.Command != "" {
			fmt.Fprintf(w, "On the joining host, run within an hour:\n  %s\n", token.Command)
			return
		}
		fmt.Fprintln(w, "next: `vmctl cluster token` here, then `vmctl cluster join ADDR:PORT --token TOKEN` on the joining host")
	})
}

func clusterToken(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	token, err := agentClient(c).NewToken(c.Context)
	if err != nil {
		return err
	}
	defer printTokenCommand(c, "On the joining host, run within an hour", token.Command)
	return printResult(c, token, func(w *tabwriter.Writer) { fmt.Fprintln(w, token.Token) })
}

// printTokenCommand prints nothing if a pipe or file takes the token, because scripts may capture standard error too.
func printTokenCommand(c *cli.Context, instruction, command string) {
	info, err := os.Stdout.Stat()
	isCaptured := err != nil || info.Mode()&os.ModeCharDevice == 0
	if command != "" && !isJSONOutput(c) && !isCaptured {
		fmt.Fprintf(c.App.ErrWriter, "%s:\n  %s\n", instruction, command)
	}
}

// addrAndToken returns the address and the token of `cluster join` or `witness add`.
func addrAndToken(c *cli.Context, kind transport.OneTimeTokenKind) (addr, token string, err error) {
	if addr, err = optionalArg(c, "ADDR:PORT"); err != nil {
		return "", "", err
	}
	if _, err := transport.ParseOneTimeToken(addr, kind); err == nil && !c.IsSet("token") { // the token alone, as an argument
		addr, token = "", addr
	} else if addr != "" && !c.IsSet("token") && isKnownWithoutToken(c, kind) {
		return addr, "", nil
	} else if token, err = requiredFlag(c, "token"); err != nil {
		return "", "", err
	}
	if addr, err = transport.AddrOrFromToken(addr, token, kind); err != nil {
		return "", "", usageErrorf(c, "%v", err)
	}
	return addr, token, nil
}

// isKnownWithoutToken reports whether the node has a member, or a witness, whose key it would recognize at a new address.
func isKnownWithoutToken(c *cli.Context, kind transport.OneTimeTokenKind) bool {
	cluster, err := agentClient(c).Cluster(c.Context)
	if kind == transport.WitnessToken {
		return err == nil && cluster.Witness != nil
	}
	return err == nil && len(cluster.Members) > 1
}

func clusterJoin(c *cli.Context) error {
	addr, token, err := addrAndToken(c, transport.JoinToken)
	if err == nil {
		err = startPackagedAgent(c)
	}
	if err != nil {
		return err
	}
	request := api.JoinRequest{Addr: addr, Token: token, Listen: c.String("listen"), AllowUnencrypted: c.Bool("allow-unencrypted")}
	cluster, err := agentClient(c).JoinWith(c.Context, request)
	if err != nil {
		return err
	}
	printWarnings(c, cluster.Warnings...)
	return printResult(c, cluster, func(w *tabwriter.Writer) { printClusterTable(w, cluster) })
}

func clusterStatus(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	cluster, err := agentClient(c).Cluster(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, cluster, func(w *tabwriter.Writer) { printClusterTable(w, cluster) })
}

// quorumText names the tiebreaker mode of two nodes. More nodes are each other's tiebreaker, for which the API reports
// the mode "witness" even if there is no witness.
func quorumText(nodes int, mode string) string {
	return ifElse(nodes > 2, pluralize(nodes, "node"), "mode "+mode)
}

func printClusterTable(w *tabwriter.Writer, cluster api.Cluster) {
	fmt.Fprintf(w, "cluster %s, %s\n", cluster.Name, quorumText(len(cluster.Members), cluster.Mode))
	fmt.Fprintln(w, "ROLE\tNAME\tADDRESS\tREACHABLE\tLAST HEARD\tCPUS\tMEMORY\t"+ifElse(cluster.Grown, "NEEDED AFTER A FAILURE", "NEEDED IF ALONE"))
	for _, m := range cluster.Members {
		if m.Name == cluster.Self {
			fmt.Fprintf(w, "node\t%s\t%s\tthis node\t-\t%s\n", m.Name, m.Addr, capacityText(m))
			continue
		}
		fmt.Fprintf(w, "node\t%s\t%s\t%s\t%s\t%s\n", m.Name, m.Addr, reachabilityText(m), formatAgo(m.SeenAgo), capacityText(m))
	}
	switch x := cluster.Witness; {
	case x != nil:
		fmt.Fprintf(w, "witness\t%s\t%s\t%s\t%s\n", x.Name, x.Addr, ifElse(x.Reachable, "yes", "NO"), formatAgo(x.SeenAgo))
	case cluster.Mode == "none":
		fmt.Fprintln(w, "\nno witness: when a node dies, an alarm is raised, but there is no automatic failover (see `vmctl witness add --help`)")
	default: // a third node, a fencing device or a preferred node breaks ties
		fmt.Fprintln(w, "\n"+modeText(cluster))
	}
	printGrown(w, cluster)
	for _, m := range cluster.Members {
		printPaths(w, m)
	}
	printVersions(w, cluster.Members)
	printKeys(w, cluster)
}

// printVersions lists the software and the web console of each node.
func printVersions(w *tabwriter.Writer, members []api.Member) {
	fmt.Fprintln(w, "\nNODE\tVMCTL\tQEMU\tCONSOLE\tCERTIFICATE EXPIRES")
	for _, m := range members {
		console := ifElse(m.Version == "", "unknown\t-", "off\t-")
		if m.Console != nil {
			left := time.Until(m.Console.CertificateExpires.Time)
			validity := ifElse(left < 0, "EXPIRED", "in "+pluralize(int(left.Hours()/24), "day"))
			console = fmt.Sprintf("%s\t%s, %s", m.Console.URL, m.Console.CertificateExpires.Local().Format(time.DateOnly), validity)
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", m.Name, cmp.Or(m.Version, "unknown"), cmp.Or(m.QEMU, "unknown"), console)
	}
}

// printPaths lists the network paths to a node that has several.
func printPaths(w *tabwriter.Writer, m api.Member) {
	if len(m.Paths) < 2 {
		return
	}
	fmt.Fprintf(w, "\nPATH TO %s\tINTERFACE\tSTATE\tCARRIES\n", m.Name)
	for _, p := range m.Paths {
		carries := "heartbeats"
		switch {
		case !p.Up:
			carries = "-"
		case p.Replication:
			carries = "heartbeats, replication"
		case p.HeartbeatOnly:
			carries = "heartbeats only"
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", p.Addr, ifElse(p.Interface != "", p.Interface, "-"), ifElse(p.Up, "up", "DOWN"), carries)
	}
}

// capacityText formats a node's CPUs and memory, and the memory that the node needs if another node
// fails.
func capacityText(m api.Member) string {
	if m.Fits == nil {
		return "-\t-\t" + formatBytes(m.NeededBytes)
	}
	memory := formatBytes(m.MemoryBytes)
	if m.FileBytes > 0 && m.FileBytes < m.MemoryBytes {
		memory += ", tmpfs " + formatBytes(m.FileBytes)
	}
	return fmt.Sprintf("%d\t%s\t%s%s", m.CPUs, memory, formatBytes(m.NeededBytes), ifElse(*m.Fits, "", ", DOES NOT FIT"))
}

// reachabilityText formats whether a cluster member is reachable, and whether it is in maintenance
// or was shut down.
func reachabilityText(m api.Member) string {
	if m.Revoked {
		return "NO, revoked"
	}
	text := ifElse(m.Reachable, "yes", "NO")
	switch m.State {
	case api.MemberMaintenance:
		text += ", in maintenance"
	case api.MemberDown:
		text += ", shut down"
	}
	return text
}

func clusterLeave(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	departure, err := agentClient(c).Leave(c.Context)
	if err != nil {
		return err
	}
	printWarnings(c, departure.Warnings...)
	return printResult(c, departure, func(w *tabwriter.Writer) { fmt.Fprintln(w, "this node has left its cluster") })
}

// otherNodes returns the names of the cluster's other nodes, for the wording of a message. It returns none if the
// agent does not answer, or if the output is JSON.
func otherNodes(c *cli.Context) (names []string) {
	if isJSONOutput(c) {
		return nil
	}
	ctx, cancel := context.WithTimeout(c.Context, pollTimeout)
	defer cancel()
	cluster, _ := agentClient(c).Cluster(ctx)
	for _, m := range cluster.Members {
		if m.Name != cluster.Self {
			names = append(names, m.Name)
		}
	}
	return names
}
