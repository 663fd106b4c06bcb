package cli

import (
	"slices"
	"strings"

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

// startsWithClone reports whether the request for a clone should start it too. With --node, finishClone does that.
func startsWithClone(c *cli.Context) bool { return c.Bool("start") && c.String("node") == "" }

// finishClone takes a new clone from its original's owner to the node of --node, starts it there if asked to, and prints the warnings.
func finishClone(c *cli.Context, name string, work *api.SnapshotProgress) error {
	defer func() { printWarnings(c, work.Warnings...) }()
	node, agent := c.String("node"), agentClient(c)
	if node == "" {
		return nil
	}
	v, err := agent.VM(c.Context, name)
	if err != nil {
		return err
	}
	if agent.Force = c.Bool("force"); v.Owner != node {
		line := newProgressLine(c)
		options := api.MigrationOptions{To: node, Force: agent.Force}
		m, err := agent.Migrate(c.Context, name, options, func(m api.Migration) error { line.Set(migrationProgress(m)); return nil })
		if line.Clear(); err != nil {
			refusal := api.AsError(err)
			return api.Errorf(refusal.Code, "%s was cloned on node %s, but cannot move to node %s: %s", name, v.Owner, node, refusal.Message).
				WithHint("`vmctl migrate %s --to %s` tries again, and `vmctl vm rm %[1]s` removes the clone.", name, node)
		}
		work.Warnings = append(slices.DeleteFunc(work.Warnings, isAboutPlacement), m.Warnings...)
	}
	if !c.Bool("start") || work.Resumed {
		return nil
	}
	if v, err = agent.Act(c.Context, name, api.Start, 0); err != nil {
		return api.CreatedButNotStarted(api.VM{Name: name}, err)
	}
	work.Warnings = append(work.Warnings, slices.DeleteFunc(v.Warnings, func(text string) bool { return slices.Contains(work.Warnings, text) })...)
	return nil
}

// isAboutPlacement recognizes the warnings that a migration makes obsolete.
func isAboutPlacement(warning string) bool {
	return strings.Contains(warning, "anti-affinity") || strings.Contains(warning, "host label")
}
