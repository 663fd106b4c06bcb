package transport

import (
	"errors"
	"fmt"

	"vmctl/ha/wire"
)

// The frame kinds of a call.
const (
	kindRequest wire.FrameKind = 16 + iota
	kindReply
	kindRejection
)

// Call sends one request and waits for the reply. A rejection is returned as *wire.RefusedError.
func Call(conn *wire.Conn, request, reply any) error {
	if err := conn.Send(kindRequest, request); err != nil {
		return err
	}
	kind, body, err := conn.Receive()
	if err != nil {
		return err
	}
	if kind == kindRejection {
		refused := new(wire.RefusedError)
		if err := wire.Decode(body, refused); err != nil {
			return err
		}
		return refused
	}
	if kind != kindReply {
		return fmt.Errorf("unexpected frame of kind %d: %w", kind, wire.ErrMalformed)
	}
	return wire.Decode(body, reply)
}

// ServeCall serves one request sent with Call. It decodes the request into request, calls handle,
// and sends the reply or the rejection.
func ServeCall(conn *wire.Conn, request any, handle func() (any, error)) error {
	kind, body, err := conn.Receive()
	if err != nil {
		return err
	}
	if kind != kindRequest {
		return fmt.Errorf("frame of kind %d instead of a request: %w", kind, wire.ErrMalformed)
	}
	if err := wire.Decode(body, request); err != nil {
		return err
	}
	reply, err := handle()
	if err == nil {
		return conn.Send(kindReply, reply)
	}
	refused := new(wire.RefusedError)
	if !errors.As(err, &refused) {
		refused = &wire.RefusedError{Code: "refused", Message: err.Error()}
	}
	return errors.Join(err, conn.Send(kindRejection, refused))
}
