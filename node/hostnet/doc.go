// Package hostnet connects and watches the networks of this host's guests.
//
// PrivateNetworkTunnels joins the nodes' parts of each guest-only network. The agents forward its
// frames to each other, encrypted like all their traffic. Frames are dropped in the situations where a
// switch would drop them.
//
// UplinkMonitor samples whether the guests' bridges reach the LAN. Package ha/scheduler decides what
// follows from that.
package hostnet
