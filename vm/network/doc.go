// Package network makes and removes the host's end of a guest's network card:
// a persistent tap, attached to a bridge.
//
// It must not know of guests: it gets names and addresses. It makes the bridges of
// private networks, and changes no other beyond adding its port, except that a bridge without ports
// keeps the address it has.
//
// Invariants:
//   - A tap of ours is called vmc<8 of the uuid>n<card>, so both the creating
//     and a later process find it again, and Remove refuses any other name.
//   - Attach leaves a tap that is new and up, or none. A tap that was left
//     over is made anew, for it keeps the offloads of its last user.
//
// # Connections (files connections*.go)
//
// This part ends the TCP connections of a guest that a resume has broken.
//
// A guest that is resumed from a checkpoint has forgotten what it sent and received
// after it. A client has not: it acknowledges what the guest does not know to have
// sent, or never sends again what the guest still waits for. Such a connection hangs
// for ever, and the guest keeps what belongs to it, such as a database's locks. So
// both ends are reset; connections that can go on do.
//
// A Watch listens on one card of the guest, at its tap:
//
//   - the table has the connections that are open. They travel with each checkpoint,
//     so that the host that resumes the guest knows those on which nobody speaks;
//   - the judge decides, for a while after a resume, which of them are broken.
//
// Invariants:
//   - The judge has a proof before it ends a connection: a number of the guest and
//     one of the client that cannot both be true. Retransmissions, packets in a wrong
//     order and packets that the socket missed are none.
//   - Table and judge do no I/O, and keep a bounded number of connections.
//   - Nothing here holds the guest's traffic up: what is heard are copies.
//
// # Spread (files spread*.go)
//
// This part has the kernel spread the TCP connections to one address over the instances of a
// service that answer.
//
// The address is in a network namespace of its own, which hangs on a bridge as a guest does and ends
// with this process: the host's addresses, routes and firewall stay as they are. Both hosts ask the
// network all the time who has the address, and take it when nobody does. So the network on which it
// matters decides, whatever else fails.
package network
