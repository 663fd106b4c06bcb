package sweep

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

const rotationsFact = "keys/rotations"

func rotateKeys(ctx context.Context, c *call) error { return errorOf(c.client.RotateKeys(ctx)) }

func rotatesOnce(c *call) facts {
	before, _ := strconv.Atoi(c.before[rotationsFact])
	return facts{rotationsFact: strconv.Itoa(before + 1)}
}

// checkKeys fails unless a node waits for no change of the keys, and has the same ones as the first node.
func checkKeys(own, first *api.Cluster) error {
	describe := func(c *api.Cluster) string {
		lines := []string{fmt.Sprint(c.Keys.CA, " ", c.Keys.Rotation)}
		for _, m := range c.Members {
			lines = append(lines, fmt.Sprint(m.Name, " ", m.Key, " ", m.Revoked))
		}
		slices.Sort(lines)
		return strings.Join(lines, ", ")
	}
	if len(own.Keys.Pending)+len(own.Keys.Unpinned) > 0 || describe(own) != describe(first) {
		return fmt.Errorf("%s has the keys %s with %+v, and %s has %s", own.Self, describe(own), own.Keys, first.Self, describe(first))
	}
	return nil
}

func (s *site) lastNode() *lab.Host { return s.Nodes()[len(s.Nodes())-1] }

func stealLastNode(ctx context.Context, c *call) error { return c.cutPower(ctx, c.lastNode()) }

func revokeLastNode(ctx context.Context, c *call) error {
	return errorOf(c.client.Revoke(ctx, api.RevokeOptions{Node: c.lastNode().Name}))
}

// readmitLastNode checks that a revocation has happened everywhere or nowhere, and makes the site whole again.
func readmitLastNode(ctx context.Context, c *call, hasSucceeded bool) error {
	stolen := c.lastNode()
	var first api.Cluster
	err := c.await(ctx, func() (err error) {
		first, err = c.client.Cluster(ctx)
		for _, h := range c.LiveNodes() {
			var own api.Cluster
			if err == nil {
				own, err = c.clients[h].Cluster(ctx)
			}
			if err == nil {
				err = checkKeys(&own, &first)
			}
		}
		return err
	})
	if err != nil {
		return err
	}
	isRevoked := slices.ContainsFunc(first.Members, func(m api.Member) bool { return m.Revoked })
	if hasSucceeded && !isRevoked {
		return fmt.Errorf("the operation has reported success, but %s is not revoked", stolen.Name)
	}
	if err := c.powerOn(ctx, stolen); err != nil || !isRevoked {
		return err
	}
	for _, step := range []func() error{
		func() error {
			if status, err := c.clients[stolen].Status(ctx); !strings.Contains(fmt.Sprint(status.Node.Alarms), "host-refused") {
				return fmt.Errorf("the revoked host is not refused: %v, %v", status.Node.Alarms, err)
			}
			return nil
		},
		func() error { return errorOf(c.client.RemoveNode(ctx, stolen.Name, true)) },
		func() error { return stolen.JoinVia(ctx, c.A) },
	} {
		if err := c.await(ctx, step); err != nil {
			return err
		}
	}
	return nil
}
