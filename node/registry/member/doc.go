// Package member runs one member of the embedded etcd, in a process of its own. Only package main
// imports it, because etcd's server takes minutes to compile.
package member
