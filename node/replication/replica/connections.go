package replica

import (
	"bytes"
	"fmt"
	"slices"
)

// The list of a guest's connections usually changes only by growing at its end. Both ends of a stream
// therefore remember the last list that was not empty, and only the new bytes travel.

// connectionsToSend returns how many bytes of list the peer has already, and the remaining bytes.
func (s *Sender) connectionsToSend(list []byte) (kept int, rest []byte) {
	if len(list) == 0 {
		return 0, list
	}
	if bytes.HasPrefix(list, s.sentConnections) {
		kept = len(s.sentConnections)
	}
	s.sentConnections = list
	return kept, list[kept:]
}

// receiveConnections is the inverse of Sender.connectionsToSend.
func (in *receiver) receiveConnections(kept int, rest []byte) ([]byte, error) {
	switch {
	case kept != 0 && kept != len(in.connections), kept+len(rest) > maxConnections:
		return nil, fmt.Errorf("%d bytes of connections added to %d, of which %d are here: %w", len(rest), kept, len(in.connections), errProtocol)
	case kept > 0:
		in.connections = append(in.connections, rest...)
	case len(rest) > 0:
		in.connections = rest
	default:
		return nil, nil
	}
	return slices.Clip(in.connections), nil
}

// networkState is the part of a checkpoint that only spares clients a wait after a failover. It is
// never stored, because that would delay every commit.
type networkState struct {
	connections, output []byte
}

// receiveNetworkState completes the connection list of a checkpoint's header, and moves what need
// not be stored to b.network.
func (in *receiver) receiveNetworkState(b *beginMessage) error {
	if len(b.Output) > maxOutput {
		return fmt.Errorf("buffered output of %d bytes: %w", len(b.Output), errProtocol)
	}
	list, err := in.receiveConnections(b.ConnectionsPrefix, b.Connections)
	b.network.output, b.Output = b.Output, nil
	b.Connections, b.ConnectionsPrefix = list, 0
	if b.OutputAwaitsCommit && b.BuffersOutput { // a resume breaks no connection, so none has to be found and reset
		b.network.connections, b.Connections = list, nil
	}
	return err
}
