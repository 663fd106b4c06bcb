// Package network manages the host side of guest networking: taps and bridges, traffic filters,
// resets of TCP connections after a failover, and load-balanced virtual IPs. It also checks whether a
// bridge has a working uplink, and whether the host's firewall blocks it.
//
// The package must not know about guests; callers pass names and addresses. It takes only the naming
// and syntax rules of NICs and firewalls from package specs. It creates the bridges of private networks. On any
// other bridge it only adds ports, and pins the bridge's MAC address if a new port would change it.
//
// # Taps
//
// The host end of a guest's NIC is a persistent tap attached to a bridge. Invariants:
//   - A managed tap is named vmc<first 8 characters of the UUID>n<slot number>, so a later process
//     can find it again. RemoveTap refuses any other name.
//   - AttachTap leaves either a new tap that is up, or no tap. A leftover tap is recreated, because
//     it retains the offload settings of its last user.
//
// # Filters
//
// NICRules compiles a NIC's VLANs, guards and firewall into two tc programs, and WallOffHost keeps user
// networking from the host; see docs/design/networks.md. Invariants:
//   - The programs keep working without any process.
//   - Each frame meets either the former rules or the new ones.
//   - A packet passes a direction with rules only by a rule, or as a reply in a flow that a tap of the guest has seen.
//   - The tables of TCP connections move with the guest: a ConnTracker lists them, and AdoptConnections installs them.
//
// # Diverting a guest's frames
//
// Divert is the kernel's side of output buffering, for NICs that QEMU cannot filter. A tc filter on
// the guest's tap sends every frame to a side tap, vmb<...>, which is on no bridge. Invariants:
//   - From Divert until EndDiversion, only frames written to the side tap reach the bridge. That
//     holds without any process, and whatever happens to the tap's rules, rate limit and bridge.
//   - Those frames pass the tap's rules and rate limit once, and keep their offloads.
//   - A ConnTracker sees a diverted frame only when it is released.
//
// DivertWithBypass adds a switch that lets the frames pass in the kernel. A ConnTracker then sees
// each frame once, when the guest sends it.
//
// # Resetting broken TCP connections
//
// A guest resumed from a checkpoint has lost everything it sent and received after that checkpoint,
// but its clients have not. A client may acknowledge data that the guest has no record of sending,
// or never retransmit data that the guest still expects. Such a connection hangs forever, and the
// guest holds on to its resources, such as database locks. A ConnTracker therefore resets both
// ends, and leaves intact connections alone.
//
// The tracker captures packets on the tap of each NIC and has two parts:
//   - A connTable lists the open connections. The list is sent with each checkpoint, so the host
//     that resumes the guest also knows the idle connections.
//   - A breakDetector decides, for a limited time after a resume, which connections are broken,
//     and prompts the clients of the others to retransmit what the guest is missing.
//
// For a guest with output buffering, a ReplaySelector chooses the buffered frames that travel with a
// checkpoint, and a TapWriter sends them on the host that resumes it.
//
// Invariants:
//   - A connection is reset only on proof: the guest and the client report sequence numbers that
//     contradict each other. Retransmissions, reordered packets and packets dropped by the capture
//     socket are not proof.
//   - The table and the detector do no I/O and track a bounded number of connections.
//   - Tracking never delays guest traffic, because the socket receives copies.
//
// # Virtual IPs
//
// RunVIPService has the kernel balance TCP connections to a virtual IP (VIP) across the healthy
// instances of a service.
//
// The VIP lives in its own network namespace, which is attached to a bridge like a guest and
// disappears with this process. The host's addresses, routes and firewall are untouched. All hosts
// continuously send ARP probes for the VIP and claim it when nobody answers. Ownership is thus
// decided on the network that clients use, whatever else fails.
package network
