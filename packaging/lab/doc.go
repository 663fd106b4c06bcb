// Package lab builds two or more hosts and a witness from network namespaces, for end-to-end tests,
// benchmarks and the demo. The hosts run real agents and real QEMU processes. A simulated power cut
// kills every process of a host and clears its RAM directory.
//
// A bridge in a separate namespace, the switch, connects the hosts. Tests reach guests from the
// switch, as a client on the network would. Every namespace and directory carries the lab's ID and
// is removed by Close, or by a janitor process if the calling process dies.
//
// Product code must not import this package.
package lab
