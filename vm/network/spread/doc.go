// Package spread has the kernel spread the TCP connections to one address over the instances of a
// service that answer.
//
// The address is in a network namespace of its own, which hangs on a bridge as a guest does and ends
// with this process: the host's addresses, routes and firewall stay as they are. Both hosts ask the
// network all the time who has the address, and take it when nobody does. So the network on which it
// matters decides, whatever else fails.
package spread
