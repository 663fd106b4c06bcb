// Package access knows who may come in over the network: users and tokens, which both nodes have,
// and this node's links and sessions. Of a secret only a hash is stored.
package access
