package witness

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"reflect"

	"vmctl/ha/wire"
	"vmctl/node/model"
	"vmctl/node/transport"
	"vmctl/store"
)

// A cluster has a pin for each name that it has ever used.
const (
	maxPins      = 4096
	maxPinField  = 128
	maxCALength  = 4 << 10
	maxPinsFrame = 1 << 20
)

// lookupTrust returns the CA and the pins of an enrolled cluster.
func (w *witnessServer) lookupTrust(id string) (transport.Trust, error) {
	record, err := w.loadClusterRecord(id)
	if errors.Is(err, store.ErrNotFound) {
		return transport.Trust{}, fmt.Errorf("this witness does not serve cluster %s; enrol it with `vmctl witness add`", id)
	}
	return record.Trust, err
}

// servePins is the transport.ConnHandler for transport.PurposePins.
func (w *witnessServer) servePins(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.LimitReceivedFrameSize(maxPinsFrame)
	var sent transport.Trust
	err := transport.ServeCall(conn, &sent, func() (any, error) { return w.acceptPins(hello, conn.PeerCertificates(), sent) })
	if err != nil {
		w.config.Log.Info("pins refused", "cluster", hello.Cluster, "node", hello.Node, "error", err)
	}
}

// acceptPins stores a member's pins, and closes the connections of the hosts that they shut out. Their votes stay.
func (w *witnessServer) acceptPins(from wire.Hello, chain []*x509.Certificate, sent transport.Trust) (transport.Trust, error) {
	w.enrolMu.Lock()
	defer w.enrolMu.Unlock()
	known, err := w.loadClusterRecord(from.Cluster)
	if err == nil {
		err = known.VerifyNode(chain, from.Node) // another member may have revoked it since the handshake
	}
	if err != nil {
		return transport.Trust{}, err
	}
	next := known
	if next.Pins = known.Pins.Accept(sent.Pins); sent.CAGeneration >= known.CAGeneration {
		next.CACert, next.CAGeneration = sent.CACert, sent.CAGeneration
	}
	if err := checkTrust(next.Trust); err != nil || reflect.DeepEqual(next, known) {
		return known.Trust, err
	}
	if err := w.storeClusterRecord(from.Cluster, next); err != nil {
		return known.Trust, err
	}
	for node, barred := range next.Pins.Bars() {
		if w.gate.Require(from.Cluster, node, barred); barred > known.Pins[node].Barred {
			w.config.Log.Info("host revoked", "cluster", known.Name, "node", node, "by", from.Node)
		}
	}
	return next.Trust, nil
}

func checkTrust(trust transport.Trust) error {
	if _, err := x509.ParseCertificate(trust.CACert); err != nil || len(trust.CACert) > maxCALength {
		return refuse(model.Usage, "the request has no certificate of the cluster")
	}
	for name, pin := range trust.Pins {
		if len(trust.Pins) > maxPins || max(len(name), len(pin.Key), len(pin.Confirmed)) > maxPinField {
			return refuse(model.Usage, fmt.Sprintf("a cluster may have %d pins, with names and keys of %d bytes", maxPins, maxPinField))
		}
	}
	return nil
}
