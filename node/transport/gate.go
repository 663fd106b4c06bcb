package transport

import (
	"context"
	"crypto/x509"
	"errors"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/protocol"
)

// Remote is the authenticated other end of a connection.
type Remote struct {
	Cluster, Name string
	// Installation tells apart the hosts that have had the name. A later one has a higher number.
	Installation uint64
	Serial       string // of the certificate
	Protocol     protocol.Number
	Lineage      *wire.Lineage
	Began        time.Time // of the connection; Lineage is no older
}

// A Gate keeps out replaced hosts and copies of a state directory, although their certificates are valid.
type Gate interface {
	// Lineage returns that of the local end. A server passes the zero Remote, because it does not know the other end yet.
	Lineage(to Remote) *wire.Lineage
	// Admit returns a context that is done when the remote end has been superseded, or the local one is refused.
	Admit(Remote) (context.Context, wire.Progress, error)
}

// ErrShutOut is the cause with which a Gate ends the admission of a host that was revoked or removed.
var ErrShutOut = errors.New("the host is shut out")

// streamGrace is how long the replication streams from such a host outlast its votes. An owner that lost a stream first would have a
// third vote, which has not heard of the revocation yet, call the replica outdated. The guest could then not fail over.
const streamGrace = 2 * time.Second

func remoteOf(cluster, name string, cert *x509.Certificate, began time.Time) Remote {
	return Remote{Cluster: cluster, Name: name, Installation: installationOf(cert), Serial: cert.SerialNumber.Text(36), Began: began}
}
