// Command demo demonstrates a failover on a single machine: a guest whose host loses power resumes
// on the peer. `make demo` runs it.
package main
