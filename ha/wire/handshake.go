package wire

import (
	"errors"
	"fmt"
)

// Version is the version of this build's frames and handshake, and MinVersion the oldest that it supports. They say nothing
// of what the other end can do; see Hello.Protocol.
const (
	Version    = 2
	MinVersion = 2
)

const magic = "vmctl"

// Frame kinds of the handshake.
const (
	kindHello   FrameKind = 1
	kindWelcome FrameKind = 2
	kindRefused FrameKind = 3
)

// Handshake errors.
var (
	errVersion = errors.New("no wire version in common")
	ErrRefused = errors.New("the other end refused the connection")
)

// Hello is the first frame on every connection. It identifies the sender, its cluster and the
// purpose of the connection.
type Hello struct {
	Magic      string `msgpack:"magic"`
	Version    int    `msgpack:"version"`
	MinVersion int    `msgpack:"min_version"`
	Cluster    string `msgpack:"cluster"`
	Node       string `msgpack:"node"`
	Purpose    string `msgpack:"purpose"`
	Guest      string `msgpack:"guest,omitempty"`
	// Protocol is the number that says what the sender can do.
	Protocol int      `msgpack:"protocol,omitempty"`
	Lineage  *Lineage `msgpack:"lineage,omitempty"`
	// Installation is not sent. The server takes it from the sender's certificate.
	Installation uint64 `msgpack:"-"`
}

// Lineage lists the last runs of a node or witness from one state directory, oldest first. It tells that directory from its copies.
type Lineage struct {
	Runs []Run `msgpack:"runs"`
	// Standing is empty if the sender has no doubt about its state directory.
	Standing string `msgpack:"standing,omitempty"`
	// Seen is the newest that the sender of a Hello knows of the receiver. WasJustSeen is set if that is from the last moments.
	Seen        *Run `msgpack:"seen,omitempty"`
	WasJustSeen bool `msgpack:"just_seen,omitempty"`
}

// Progress keeps the lineages of a connection's two ends current after the handshake.
type Progress interface {
	// Own returns the local pulse.
	Own() uint64
	// Note is called before each message, with the other end's latest pulse or 0. It fails if one of the ends must not vote any more.
	Note(pulse uint64) error
}

// Run is the time from the start of a process to its end. Pulse is the last value of a stored counter that never decreases.
type Run struct {
	ID    uint64 `msgpack:"i"`
	Pulse uint64 `msgpack:"p"`
}

// HelloReply is the response to an accepted Hello.
type HelloReply struct {
	Version  int      `msgpack:"version"`
	Node     string   `msgpack:"node"`
	Protocol int      `msgpack:"protocol,omitempty"`
	Lineage  *Lineage `msgpack:"lineage,omitempty"`
}

// RefusedError is the response to a rejected Hello. Code is one of the HTTP API's error codes, so
// that the client can report the refusal like an error of its own node.
type RefusedError struct {
	Code    string `msgpack:"code"`
	Message string `msgpack:"message"`
	// IsExpelled tells a node that its grown cluster has removed it.
	IsExpelled bool `msgpack:"expelled,omitempty"`
	// Bars tells a host that is shut out which others are: those of each name with a lower installation.
	Bars map[string]uint64 `msgpack:"bars,omitempty"`
}

func (r *RefusedError) Error() string { return r.Message }

// Unwrap makes errors.Is(err, ErrRefused) true.
func (r *RefusedError) Unwrap() error { return ErrRefused }

// ClientHandshake performs the client side of the handshake and returns the server's HelloReply
// with the negotiated version. If the server refuses, the error wraps a *wire.RefusedError.
func ClientHandshake(c *Conn, hello Hello) (HelloReply, error) {
	hello.Magic, hello.Version, hello.MinVersion = magic, Version, MinVersion
	if err := c.Send(kindHello, hello); err != nil {
		return HelloReply{}, err
	}
	kind, body, err := c.Receive()
	if err != nil {
		return HelloReply{}, fmt.Errorf("handshake for %s: %w", hello.Purpose, err)
	}
	switch kind {
	case kindWelcome:
		var welcome HelloReply
		if err := Decode(body, &welcome); err != nil {
			return HelloReply{}, err
		}
		if welcome.Version < MinVersion || welcome.Version > Version {
			return HelloReply{}, fmt.Errorf("handshake: the other end chose version %d, we speak %d to %d: %w",
				welcome.Version, MinVersion, Version, errVersion)
		}
		c.version = welcome.Version
		return welcome, nil
	case kindRefused:
		refused := new(RefusedError)
		if err := Decode(body, refused); err != nil {
			return HelloReply{}, err
		}
		return HelloReply{}, fmt.Errorf("handshake for %s: %w", hello.Purpose, refused)
	}
	return HelloReply{}, fmt.Errorf("handshake: unexpected frame of kind %d: %w", kind, ErrMalformed)
}

// ServerHandshake performs the server side of the handshake. It validates the magic and the version
// itself, and calls the check function to validate everything else. An error from that function is
// sent to the peer as a refusal and is also returned.
func ServerHandshake(c *Conn, welcome HelloReply, check func(Hello) error) (Hello, error) {
	kind, body, err := c.Receive()
	if err != nil {
		return Hello{}, fmt.Errorf("handshake: %w", err)
	}
	var hello Hello
	if kind != kindHello {
		return Hello{}, fmt.Errorf("handshake: frame of kind %d instead of a hello: %w", kind, ErrMalformed)
	}
	if err := Decode(body, &hello); err != nil {
		return Hello{}, err
	}
	if hello.Magic != magic {
		return Hello{}, fmt.Errorf("handshake: not a vmctl node: %w", ErrMalformed)
	}
	version, err := commonVersion(hello)
	if err == nil {
		err = check(hello)
	}
	if err != nil {
		refused := new(RefusedError)
		if !errors.As(err, &refused) {
			refused = &RefusedError{Code: "refused", Message: err.Error()}
		}
		if sendErr := c.Send(kindRefused, refused); sendErr != nil {
			return hello, errors.Join(err, sendErr)
		}
		return hello, err
	}
	c.version, welcome.Version = version, version
	return hello, c.Send(kindWelcome, welcome)
}

func commonVersion(hello Hello) (int, error) {
	version := min(Version, hello.Version)
	if version < MinVersion || version < hello.MinVersion {
		return 0, fmt.Errorf("handshake: node %q speaks wire versions %d to %d, this node %d to %d; upgrade the older one: %w",
			hello.Node, hello.MinVersion, hello.Version, MinVersion, Version, errVersion)
	}
	return version, nil
}
