package web

import (
	"context"

	"vmctl/node/api"
)

// Cluster is what logins need of the other nodes.
type Cluster interface {
	// Self returns this node's name.
	Self() string
	// OlderNode returns a node that is not known to support second factors and single sign-on, or "".
	OlderNode() string
	// Sync exchanges the shared records with every node that answers.
	Sync(ctx context.Context)
}

// standalone is the Cluster of an Authenticator that has been given none.
type standalone struct{}

func (standalone) Self() string         { return "" }
func (standalone) OlderNode() string    { return "" }
func (standalone) Sync(context.Context) {}

func (k *Authenticator) checkAllUpgraded(attempt string) error {
	if node := k.Cluster.OlderNode(); node != "" {
		return api.Errorf(api.Conflict, "%s: node %s runs a vmctl that does not support it, or has not answered yet", attempt, node).
			WithHint("Upgrade all hosts first. `vmctl cluster status` shows their versions.")
	}
	return nil
}
