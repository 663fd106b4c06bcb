package cli

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func poolDrainCommand() *cli.Command {
	return &cli.Command{
		Name: "drain", Usage: "move this host's disks and replicas to another pool, even while the guests run", ArgsUsage: "FROM TO",
		Description: "It is 'vmctl vm disk move' for one after the other. After a failure or Ctrl-C, repeat the command.\n" +
			"Snapshots, diverged disks, CD images, UEFI variables and TPM state stay where they are.",
		Action: poolDrain,
	}
}

// pooledCopy is a disk or its replica.
type pooledCopy struct {
	guest, uuid, disk string
	isReplica         bool
}

// replicaNode returns the node that may have a guest's replica, also if the guest is stopped or its owner does not answer.
func replicaNode(v api.VM) string {
	switch {
	case v.Redundancy != nil:
		return v.Redundancy.Partner
	case v.Replica != nil:
		return v.Replica.Node
	}
	return ""
}

// copiesInPool returns what can move out of a node's pool. Only a guest's owner knows where its copies are.
func copiesInPool(v api.VM, node, pool string) (copies []pooledCopy, _ error) {
	hasReplica := replicaNode(v) == node
	if hasReplica && v.Node != v.Owner {
		return nil, fmt.Errorf("the replica of %s cannot move, because its owner does not answer", v.Name)
	}

	var spec specs.Spec
	text, _ := json.Marshal(v.Spec) // it has just been decoded
	err := json.Unmarshal(text, &spec)
	if err != nil {
		return nil, fmt.Errorf("read the spec of %s: %w", v.Name, err)
	}

	for _, d := range v.Disks {
		isBoardDisk := slices.ContainsFunc(spec.Disks, func(own specs.Disk) bool { return own.Name == d.Name && own.IsFirmwareOrTPM() })
		switch {
		case isBoardDisk && pool == specs.LocalPool:
		case v.Owner == node && d.Pool == pool:
			copies = append(copies, pooledCopy{guest: v.Name, uuid: v.UUID, disk: d.Name})
		case hasReplica && d.ReplicaPool == pool:
			copies = append(copies, pooledCopy{guest: v.Name, uuid: v.UUID, disk: d.Name, isReplica: true})
		}
	}
	return copies, nil
}

func poolDrain(c *cli.Context) error {
	args, err := exactArgs(c, "FROM", "TO")
	if err != nil {
		return err
	}
	from, to := args[0], args[1]
	if from == to {
		return usageErrorf(c, "name two different pools")
	}

	status, err := agentClient(c).Status(c.Context)
	if err != nil {
		return err
	}
	source, err := findPool(c, status.Node.Name, from)
	if err != nil {
		return err
	}
	_, err = findPool(c, status.Node.Name, to)
	if err != nil {
		return err
	}

	moves := []api.DiskMove{}
	var problems []string
	for _, v := range status.VMs {
		isInvolved := v.Owner == status.Node.Name || replicaNode(v) == status.Node.Name
		if !isInvolved {
			continue
		}

		moved, err := drainGuest(c, v.UUID, status.Node.Name, from, to)
		if c.Context.Err() != nil {
			return c.Context.Err()
		}
		if err != nil {
			problems = append(problems, api.AsError(err).Message)
		}
		moves = append(moves, moved...)
	}
	if len(problems) > 0 {
		return api.Errorf(api.Conflict, "drain pool %s: not everything has moved:\n  %s", from, strings.Join(problems, "\n  ")).
			WithHint("Remove the causes, and repeat the command.")
	}

	return printResult(c, moves, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "no disk or replica is left in pool %s on %s\n", from, status.Node.Name)
		if from == specs.LocalPool {
			stateDir := strings.TrimPrefix(source.Location, "dir:")
			fmt.Fprintf(w, "diverged disks, boot files, UEFI variables and TPM state stay in %s, and snapshots in %s\n", vm.GuestsDir(stateDir), stateDir)
			fmt.Fprintln(w, "before you remove a drive that holds one of them, run `vmctl node shutdown`, and copy that directory")
		}
	})
}

// findPool returns one of a node's pools.
func findPool(c *cli.Context, node, name string) (api.Pool, error) {
	pools, err := agentClient(c).Pools(c.Context)
	if err != nil {
		return api.Pool{}, err
	}

	i := slices.IndexFunc(pools, func(p api.Pool) bool { return p.Node == node && p.Name == name })
	if i < 0 {
		return api.Pool{}, api.Errorf(api.NotFound, "node %s has no pool %q", node, name).WithHint("`vmctl pool ls` lists the pools.")
	}
	return pools[i], nil
}

// drainGuest looks at the guest anew, because the moves before it may have taken hours.
func drainGuest(c *cli.Context, uuid, node, from, to string) (moves []api.DiskMove, _ error) {
	v, err := agentClient(c).VM(c.Context, uuid)
	if err != nil {
		return nil, err
	}
	copies, err := copiesInPool(v, node, from)
	if err != nil {
		return nil, err
	}

	for _, pooled := range copies {
		move, err := moveToPool(c, pooled, to)
		if err != nil {
			return moves, err
		}
		moves = append(moves, move)
	}
	return moves, nil
}

func moveToPool(c *cli.Context, pooled pooledCopy, pool string) (api.DiskMove, error) {
	line := newProgressLine(c)
	options := api.DiskMoveOptions{Pool: pool, Replica: pooled.isReplica}
	move, err := agentClient(c).MoveDisk(c.Context, pooled.uuid, pooled.disk, options, func(m api.DiskMove) error {
		line.Set(diskMoveProgress(m))
		return nil
	})
	line.Clear()
	if err != nil {
		return move, err
	}

	printWarnings(c, move.Warnings...)
	if !isJSONOutput(c) {
		kind := ifElse(pooled.isReplica, "the replica of disk", "disk")
		fmt.Fprintf(sanitizeOutput(c.App.Writer), "%s %s of %s is in pool %s\n", kind, pooled.disk, pooled.guest, pool)
	}
	return move, nil
}
