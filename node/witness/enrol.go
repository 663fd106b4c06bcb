package witness

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"unicode"

	"github.com/google/uuid"

	"vmctl/ha/wire"
	"vmctl/node/model"
	"vmctl/node/transport"
	"vmctl/store"
)

// maxEnrolments limits concurrent enrolments, whose clients are not authenticated.
const maxEnrolments = 16

// serveEnrol is the transport.ConnHandler for enrolments.
func (w *witnessServer) serveEnrol(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	select {
	case w.enrolments <- struct{}{}:
		defer func() { <-w.enrolments }()
	default:
		w.config.Log.Warn("enrolment refused", "cluster", hello.Cluster, "error", fmt.Errorf("%d enrolments are in progress", maxEnrolments))
		return
	}
	var request transport.WitnessEnrolRequest
	err := transport.ServeCall(conn, &request, func() (any, error) {
		if request.Cluster != hello.Cluster {
			return nil, refuse(model.Usage, "the request names two clusters")
		}
		return transport.WitnessEnrolReply{Witness: w.self.Name}, w.enrol(request)
	})
	if err != nil {
		w.config.Log.Info("enrolment refused", "cluster", hello.Cluster, "error", err)
	}
}

// enrol registers a cluster if the request carries the current token.
func (w *witnessServer) enrol(request transport.WitnessEnrolRequest) error {
	if err := checkRequest(request); err != nil {
		return err
	}
	w.enrolMu.Lock()
	defer w.enrolMu.Unlock()
	if err := w.useToken(request.Secret, func() error { return w.checkIDUnclaimed(request) }); err != nil {
		return err
	}
	record := clusterRecord{Name: request.ClusterName, CACert: request.CACert}
	err := w.db.Update(func(tx *store.Tx) error {
		_, err := clusterTable.Put(tx, request.Cluster, record)
		return err
	})
	if err != nil {
		return fmt.Errorf("store the cluster: %w", err)
	}
	if err := w.votes.OpenSinglePair(request.Cluster, request.ClusterName, pairLimits); err != nil {
		return err
	}
	w.config.Log.Info("cluster enrolled", "cluster", request.ClusterName, "id", request.Cluster)
	return nil
}

// checkRequest rejects a malformed enrolment request. The cluster ID is the prefix of the database
// keys of the cluster's leases. Only a canonical UUID is accepted, because any other form could
// match the keys of another cluster.
func checkRequest(request transport.WitnessEnrolRequest) error {
	if id, err := uuid.Parse(request.Cluster); err != nil || id.String() != request.Cluster {
		return refuse(model.Usage, "the request has no cluster id")
	}
	if _, err := x509.ParseCertificate(request.CACert); err != nil {
		return refuse(model.Usage, "the request has no certificate of the cluster")
	}
	name := request.ClusterName
	if name == "" || len(name) > maxNameLength || strings.ContainsFunc(name, unicode.IsControl) {
		return refuse(model.Usage, "the request has no cluster name")
	}
	return nil
}

// checkIDUnclaimed rejects a cluster ID that is enrolled with a different CA. A token must not give
// access to an existing cluster.
func (w *witnessServer) checkIDUnclaimed(request transport.WitnessEnrolRequest) error {
	enrolled, err := w.loadClusterRecord(request.Cluster)
	switch {
	case errors.Is(err, store.ErrNotFound):
		return nil
	case err != nil:
		return err
	case !bytes.Equal(enrolled.CACert, request.CACert):
		return refuse(model.Unsafe, "this witness already knows the cluster, but with another certificate")
	}
	return nil
}

// loadClusterRecord returns the record of an enrolled cluster, or store.ErrNotFound.
func (w *witnessServer) loadClusterRecord(id string) (record clusterRecord, err error) {
	err = w.db.View(func(tx *store.Tx) error {
		row, err := clusterTable.Get(tx, id)
		record = row.Value
		return err
	})
	return record, err
}

func refuse(code model.Code, text string) error {
	return &wire.RefusedError{Code: string(code), Message: text}
}
