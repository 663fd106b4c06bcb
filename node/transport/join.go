package transport

import (
	"context"
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"

	"vmctl/ha/wire"
	"vmctl/node/protocol"
	"vmctl/node/transport/keyring"
)

// The connection types (purposes) for joining a cluster and for enrolling with a witness.
const (
	PurposeJoin  = "join"
	PurposeEnrol = "enrol"
)

// JoinRequest is a node's request to join a cluster. PublicKey is PKIX-encoded.
type JoinRequest struct {
	Secret    []byte `msgpack:"secret"`
	Node      string `msgpack:"node"`
	Addr      string `msgpack:"addr"`
	PublicKey []byte `msgpack:"public_key"`
	Paths     []Path `msgpack:"paths,omitempty"` // all of the node's addresses, if it has several
	// GuestNames holds the hashes of its guests' names.
	GuestNames []uint64        `msgpack:"guest_names,omitempty"`
	Protocol   protocol.Number `msgpack:"protocol,omitempty"`
	protocol.JoinFlags
	JoinEncryption
	// Installation is not sent. The admitting member chooses it for the certificate.
	Installation uint64 `msgpack:"-"`
}

// JoinEncryption lets a member decide whether a join may mix encrypted and unencrypted hosts.
type JoinEncryption struct {
	IsStateEncrypted bool `msgpack:"state_encrypted,omitempty"`
	AllowUnencrypted bool `msgpack:"allow_unencrypted,omitempty"`
}

// JoinReply admits a node to the cluster. Credentials holds the joining node's certificate and the
// cluster's CA; the node adds its own name and private key. ClusterState is msgpack data that this
// package does not interpret, such as the members and the tiebreaker mode.
type JoinReply struct {
	Credentials  Credentials `msgpack:"sealed"`
	ClusterState []byte      `msgpack:"extra"`
}

// JoinCluster asks the cluster member at memberAddr to admit the node that request describes. It returns this node's new
// TLS identity, and the cluster's members and settings in encoded form.
func JoinCluster(
	ctx context.Context, network Network, memberAddr string, token OneTimeToken, request JoinRequest,
) (_ *TLSIdentity, clusterState []byte, _ error) {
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
	if err := callPinned(ctx, network, memberAddr, nil, token.Fingerprint, wire.Hello{Node: ownName, Purpose: PurposeJoin}, request, &reply); err != nil {
		return nil, nil, fmt.Errorf("join through %s: %w", memberAddr, err)
	}
	reply.Credentials.Node, reply.Credentials.Key = ownName, key
	id, err := ParseTLSIdentity(reply.Credentials)
	if err != nil {
		return nil, nil, fmt.Errorf("join through %s: %w", memberAddr, err)
	}
	return id, reply.ClusterState, nil
}

// PinFor returns the pin of the certificate that IssueJoinReply issues.
func (id *TLSIdentity) PinFor(request JoinRequest) keyring.Pin {
	return keyring.Pin{Installation: request.Installation, Rotation: id.OwnPin().Rotation, Key: string(request.PublicKey)}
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
	creds := Credentials{Cluster: id.Cluster, ClusterName: id.ClusterName, CACert: id.CACert, CAKey: id.CAKey, CASuccessions: id.CASuccessions}
	if creds.Cert, err = id.issue(holder{name: request.Node, installation: request.Installation, rotation: id.OwnPin().Rotation}, public); err != nil {
		return JoinReply{}, err
	}
	return JoinReply{Credentials: creds, ClusterState: clusterState}, nil
}

// WitnessEnrolRequest asks a witness to serve a cluster.
type WitnessEnrolRequest struct {
	Secret      []byte `msgpack:"secret"`
	Cluster     string `msgpack:"cluster"`
	ClusterName string `msgpack:"cluster_name"`
	CACert      []byte `msgpack:"ca_cert"`
	// Pins lacks the revoked ones, because the request must fit into a small frame.
	Pins keyring.Pins `msgpack:"pins,omitempty"`
}

// Trust returns what the witness is to store.
func (r WitnessEnrolRequest) Trust() Trust { return Trust{CACert: r.CACert, Pins: r.Pins} }

// WitnessEnrolReply carries the witness's name.
type WitnessEnrolReply struct {
	Witness string `msgpack:"witness"`
}

// EnrolWithWitness asks the witness at addr to serve this cluster.
func (id *TLSIdentity) EnrolWithWitness(ctx context.Context, network Network, addr string, token OneTimeToken) (WitnessEnrolReply, error) {
	request := WitnessEnrolRequest{Secret: token.Secret, Cluster: id.Cluster, ClusterName: id.ClusterName, CACert: id.CACert, Pins: id.Pins.Live()}
	var reply WitnessEnrolReply
	hello := wire.Hello{Cluster: id.Cluster, Node: id.Node, Purpose: PurposeEnrol}
	if err := callPinned(ctx, network, addr, &id.keyPair, token.Fingerprint, hello, request, &reply); err != nil {
		return reply, fmt.Errorf("enrol with the witness at %s: %w", addr, err)
	}
	return reply, nil
}

// callPinned makes one request on a new connection to a server that is known only by the
// certificate fingerprint in a token. It serves joining and enrolment, which are not urgent, so it
// allows the longer handshakeTimeout for the sake of slow links.
func callPinned(ctx context.Context, network Network, addr string, cert *tls.Certificate, fingerprint []byte, hello wire.Hello, request, reply any) error {
	raw, err := dialTLS(ctx, network, addr, clientConfig(cert, verifyPinned(fingerprint)), handshakeTimeout)
	if err != nil {
		return err
	}
	conn, welcome, err := exchangeHellos(raw, hello, wire.Options{ReadTimeout: handshakeTimeout, WriteTimeout: handshakeTimeout}, handshakeTimeout)
	if err != nil {
		raw.Close()
		return err
	}
	defer conn.Close()

	err = protocolOf(welcome).Check("that host")
	if err != nil {
		return err
	}
	return Call(conn, request, reply)
}
