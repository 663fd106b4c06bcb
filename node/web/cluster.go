package web

import "context"

// Cluster is what logins need of the other nodes.
type Cluster interface {
	// Self returns this node's name.
	Self() string
	// Sync exchanges the shared records with every node that answers.
	Sync(ctx context.Context)
}

// standalone is the Cluster of an Authenticator that has been given none.
type standalone struct{}

func (standalone) Self() string         { return "" }
func (standalone) Sync(context.Context) {}
