package transport

import (
	"context"
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"

	"vmctl/ha/wire"
)

// The connection types (purposes) for joining a cluster and for enrolling with a witness, and the
// frame kinds of their request-reply exchange.
const (
	PurposeJoin   = "join"
	PurposeEnrol  = "enrol"
	kindRequest   = wire.FrameKind(16)
	kindReply     = wire.FrameKind(17)
	kindRejection = wire.FrameKind(18)
)

// JoinRequest is a node's request to join a cluster. PublicKey is PKIX-encoded.
type JoinRequest struct {
	Secret    []byte `msgpack:"secret"`
	Node      string `msgpack:"node"`
	Addr      string `msgpack:"addr"`
	PublicKey []byte `msgpack:"public_key"`
	Paths     []Path `msgpack:"paths,omitempty"` // all of the node's addresses, if it has several
	// Seats is set if the node can be a member of a grown cluster. GuestNames holds the hashes of its guests' names.
	Seats      bool     `msgpack:"seats,omitempty"`
	GuestNames []uint64 `msgpack:"guest_names,omitempty"`
}

// JoinReply admits a node to the cluster. Sealed holds the joining node's certificate and the
// cluster's CA; the node adds its own name and private key. Extra is msgpack data that this package
// does not interpret, such as the members and the quorum mode.
type JoinReply struct {
	Sealed Credentials `msgpack:"sealed"`
	Extra  []byte      `msgpack:"extra"`
}

// JoinCluster asks the cluster member at memberAddr to admit the node that request describes. It returns this node's new
// TLS identity, and the cluster's members and settings in encoded form.
func JoinCluster(ctx context.Context, memberAddr string, token OneTimeToken, request JoinRequest) (_ *TLSIdentity, clusterState []byte, _ error) {
	key, err := NewPrivateKeyDER()
	if err != nil {
		return nil, nil, err
	}
	private, err := x509.ParseECPrivateKey(key)
	if err != nil {
		return nil, nil, fmt.Errorf("read the new key: %w", err)
	}
	public, err := x509.MarshalPKIXPublicKey(&private.PublicKey)
	if err != nil {
		return nil, nil, fmt.Errorf("encode the new key: %w", err)
	}
	request.Secret, request.PublicKey = token.Secret, public
	ownName := request.Node
	var reply JoinReply
	if err := callPinned(ctx, memberAddr, nil, token.Fingerprint, wire.Hello{Node: ownName, Purpose: PurposeJoin}, request, &reply); err != nil {
		return nil, nil, fmt.Errorf("join through %s: %w", memberAddr, err)
	}
	reply.Sealed.Node, reply.Sealed.Key = ownName, key
	id, err := ParseTLSIdentity(reply.Sealed)
	if err != nil {
		return nil, nil, fmt.Errorf("join through %s: %w", memberAddr, err)
	}
	return id, reply.Extra, nil
}

// IssueJoinReply issues a certificate to a joining node and returns the reply. The caller must have
// validated the request, including its secret.
func (id *TLSIdentity) IssueJoinReply(request JoinRequest, clusterState []byte) (JoinReply, error) {
	key, err := x509.ParsePKIXPublicKey(request.PublicKey)
	if err != nil {
		return JoinReply{}, fmt.Errorf("read the joining node's key: %w", err)
	}
	public, ok := key.(*ecdsa.PublicKey)
	if !ok {
		return JoinReply{}, errors.New("read the joining node's key: not an ECDSA key")
	}
	creds := Credentials{Cluster: id.Cluster, ClusterName: id.ClusterName, CACert: id.CACert, CAKey: id.CAKey}
	if creds.Cert, err = id.issue(request.Node, public); err != nil {
		return JoinReply{}, err
	}
	return JoinReply{Sealed: creds, Extra: clusterState}, nil
}

// WitnessEnrolRequest asks a witness to serve a cluster.
type WitnessEnrolRequest struct {
	Secret      []byte `msgpack:"secret"`
	Cluster     string `msgpack:"cluster"`
	ClusterName string `msgpack:"cluster_name"`
	CACert      []byte `msgpack:"ca_cert"`
}

// WitnessEnrolReply carries the witness's name.
type WitnessEnrolReply struct {
	Witness string `msgpack:"witness"`
}

// EnrolWithWitness asks the witness at addr to serve this cluster.
func (id *TLSIdentity) EnrolWithWitness(ctx context.Context, addr string, token OneTimeToken) (WitnessEnrolReply, error) {
	request := WitnessEnrolRequest{Secret: token.Secret, Cluster: id.Cluster, ClusterName: id.ClusterName, CACert: id.CACert}
	var reply WitnessEnrolReply
	hello := wire.Hello{Cluster: id.Cluster, Node: id.Node, Purpose: PurposeEnrol}
	if err := callPinned(ctx, addr, &id.keyPair, token.Fingerprint, hello, request, &reply); err != nil {
		return reply, fmt.Errorf("enrol with the witness at %s: %w", addr, err)
	}
	return reply, nil
}

// callPinned makes one request on a new connection to a server that is known only by the
// certificate fingerprint in a token. It serves joining and enrolment, which are not urgent, so it
// allows the longer handshakeTimeout for the sake of slow links.
func callPinned(ctx context.Context, addr string, cert *tls.Certificate, fingerprint []byte, hello wire.Hello, request, reply any) error {
	raw, err := dialTLS(ctx, addr, cert, verifyPinned(fingerprint), handshakeTimeout)
	if err != nil {
		return err
	}
	conn, err := greet(raw, hello, wire.Options{ReadTimeout: handshakeTimeout, WriteTimeout: handshakeTimeout}, handshakeTimeout)
	if err != nil {
		raw.Close()
		return err
	}
	defer conn.Close()
	return Call(conn, request, reply)
}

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
