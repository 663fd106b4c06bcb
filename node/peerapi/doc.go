// Package peerapi carries HTTP between the agents of a cluster, over their authenticated connections: calls of another
// node's API, and users' requests that are forwarded to a guest's owner.
package peerapi
