package cli

import (
	"fmt"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func poolCommand() *cli.Command {
	return commandGroup("pool", "manage the storage pools that hold disks and replicas",
		&cli.Command{
			Name: "add", Usage: "map a pool name to storage of this host", ArgsUsage: "NAME dir:PATH|lvmthin:VG/POOL|rbd:[USER@]POOL",
			Description: "Run the command on each host; the locations may differ.\n\n" +
				"   dir:      an existing directory, as on a second disk, a ZFS dataset or an NFS or SMB mount.\n" +
				"             Each host has a subdirectory with its name, so all can use the same share.\n" +
				"   lvmthin:  an existing LVM thin pool, with a thin volume for each disk.\n" +
				"   rbd:      a pool of the Ceph cluster in /etc/ceph/ceph.conf. It is always shared.\n\n" +
				"A disk in a shared pool has one copy, which all hosts use, and protection restart at most.\n" +
				"A shared directory needs a fence device, and works only in a pair.\n\n" +
				"The pool 'local' is the state directory, and is the default until another pool is. To change\n" +
				"the default, add a pool again with or without --default.\n\n" +
				"If a pool's directory is mounted at another path, add the pool again with that path. Its disks\n" +
				"and replicas follow; no guest may run from them meanwhile.",
			Flags: []cli.Flag{
				&cli.BoolFlag{Name: "default", Usage: "create disks and replicas that name no pool in this one", DisableDefaultText: true},
				&cli.BoolFlag{Name: "shared", Usage: "keep one copy of each disk, which all hosts use", DisableDefaultText: true},
				&cli.BoolFlag{Name: "replace", Usage: "accept new, empty storage at a pool's path, or a copy at a new path", DisableDefaultText: true},
				switchFlag("force", "accept storage in the host's memory, with 4 KiB sectors, or without its former mount"),
			},
			Action: poolAdd,
		},
		&cli.Command{
			Name: "detach", Usage: "close this host's replicas in a pool, so that its drive can be replaced", ArgsUsage: "NAME",
			Description: "First run 'vmctl node maintenance on'. The guests whose replicas are in the pool are unprotected\n" +
				"until you add it again. The pool 'local' needs a drive of its own, at 'guests' in the state directory.",
			Action: poolDetach,
		},
		poolDrainCommand(),
		&cli.Command{Name: "ls", Usage: "list the pools of all nodes, with their free space", Action: poolList},
		&cli.Command{Name: "rm", Usage: "remove this host's mapping of a pool that holds no disk", ArgsUsage: "NAME", Action: poolRemove},
	)
}

func poolAdd(c *cli.Context) error {
	args, err := exactArgs(c, "NAME", "LOCATION")
	if err != nil {
		return err
	}
	location := args[1]
	if path, ok := strings.CutPrefix(location, "dir:"); ok {
		location = "dir:" + absPath(path)
	}

	agent := agentClient(c)
	agent.Force = c.Bool("force")
	pool, err := agent.AddPool(c.Context, api.PoolOptions{
		Name: args[0], Location: location, Default: c.Bool("default"), Shared: c.Bool("shared"), Replace: c.Bool("replace"),
	})
	if err != nil {
		return err
	}
	printWarnings(c, pool.Warnings...)
	return printResult(c, pool, func(w *tabwriter.Writer) {
		free := ifElse(pool.TotalBytes > 0, ", with "+formatBytes(pool.FreeBytes)+" free", "")
		fmt.Fprintf(w, "pool %s is %s on %s%s%s\n", pool.Name, pool.Location, pool.Node, free, ifElse(pool.Default, "; it is the default", ""))
	})
}

func poolDetach(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	pool, err := agentClient(c).DetachPool(c.Context, args[0])
	if err != nil {
		return err
	}

	printWarnings(c, pool.Warnings...)
	return printResult(c, pool, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "pool %s is detached on %s, and its storage can be unmounted\n", pool.Name, pool.Node)
		fmt.Fprintf(w, "next: `vmctl pool add %s %s`, with --replace if the storage is new\n", pool.Name, pool.Location)
	})
}

func poolList(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	pools, err := agentClient(c).Pools(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, pools, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, "NAME\tNODE\tLOCATION\tSHARED\tDEFAULT\tFREE\tSIZE\tSTATE")
		for _, p := range pools {
			space := ifElse(p.TotalBytes > 0, formatBytes(p.FreeBytes)+"\t"+formatBytes(p.TotalBytes), "-\t-") + "\tavailable"
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\n", p.Name, p.Node, p.Location, ifElse(p.Shared, "yes", "-"), ifElse(p.Default, "yes", "-"),
				ifElse(p.Problem == "", space, "-\t-\tUNAVAILABLE: "+p.Problem))
		}
	})
}

func poolRemove(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	if err := agentClient(c).RemovePool(c.Context, args[0]); err != nil {
		return err
	}
	return printResult(c, struct{}{}, func(w *tabwriter.Writer) { fmt.Fprintf(w, "pool %s removed from this node\n", args[0]) })
}

// isPoolName tells a pool from a directory by the name alone, so that a mistyped pool is refused.
func isPoolName(name string) bool {
	return !strings.Contains(name, "/") && name != "." && name != ".."
}
