// Package qga is a client for the QEMU guest agent. It connects to the unix socket on the host side
// of the agent's virtio-serial port.
//
// The package only transports commands and replies. It must not contain policy, such as when to set
// a guest's clock.
//
// Invariants:
//   - Every call returns when its context ends or its timeout expires. There may be no agent, the
//     guest may be paused, or another program may be using the port.
//   - Only one command runs at a time. The port is a byte stream without framing, so a reply
//     belongs to the preceding command.
//   - A client starts with guest-sync-delimited and a random ID. Data left in the stream by an
//     earlier client, or from before the guest was resumed, is skipped and never taken for a reply.
//   - Any error other than an agent's error reply (*Error) closes the client, because the stream
//     position is then unknown.
//   - The guest is untrusted. Line length and skipped data are limited, and nothing but the reply
//     is retained.
package qga
