package cli

import (
	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

// This file makes the commands that decide where a guest is obey --node, although the guest's owner serves them.

// checkOnSelectedNode refuses an operation that would act on an existing guest on another node than --node.
func checkOnSelectedNode(c *cli.Context, verb, guest string) error {
	node := c.String("node")
	if node == "" {
		return nil
	}
	v, err := agentClient(c).VM(c.Context, guest)
	if err != nil || v.Owner == node || v.Owner != v.Node { // the operation itself deals with an unknown guest or a silent owner
		return nil
	}
	return api.Errorf(api.Conflict, "%s %s on node %s: it belongs to node %s", verb, v.Name, node, v.Owner).
		WithHint("Leave out --node, or first run `vmctl migrate %s --to %s`.", v.Name, node)
}

// cloneOnSelectedNode calls clone for the node of --node, and prints its warnings.
func cloneOnSelectedNode(c *cli.Context, options api.CloneOptions,
	clone func(api.CloneOptions, func(api.SnapshotProgress) error) (api.SnapshotProgress, error),
) (api.SnapshotProgress, error) {
	onProgress, done := snapshotProgress(c)
	options.Node = c.String("node")
	work, err := clone(options, onProgress)
	done()
	if err == nil {
		printWarnings(c, work.Warnings...)
	}
	return work, err
}
