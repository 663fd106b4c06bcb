// Package etcdtest is a stand-in for etcd that works in a synctest bubble. It is no consensus algorithm: all members share one
// copy of the keys, and a member answers while it reaches a majority of the voting members.
package etcdtest
