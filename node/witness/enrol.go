package witness

import (
	"context"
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
		isMember := func(t transport.Trust) bool { return t.VerifyNode(conn.PeerCertificates(), hello.Node) == nil }
		return transport.WitnessEnrolReply{Witness: w.self.Name}, w.enrol(request, isMember)
	})
	if err != nil {
		w.config.Log.Info("enrolment refused", "cluster", hello.Cluster, "error", err)
	}
}

// enrol registers a cluster if the request carries the current token. isMember tells whether the sender is a node of a known cluster.
func (w *witnessServer) enrol(request transport.WitnessEnrolRequest, isMember func(transport.Trust) bool) error {
	if err := checkRequest(request); err != nil {
		return err
	}
	w.enrolMu.Lock()
	defer w.enrolMu.Unlock()
	record, err := w.loadClusterRecord(request.Cluster)
	var claimed error
	isOverride, renewal := false, "`vmctl witness token`"
	if err == nil {
		renewal += ", or to replace the cluster's pins with `vmctl witness token --cluster " + request.Cluster + "`,"
		claimed = checkIDUnclaimed(request, record.Trust, isMember)
		isOverride, err = w.isOverride(request, record.Name)
	} else if errors.Is(err, store.ErrNotFound) {
		record, err = clusterRecord{Name: request.ClusterName, Trust: request.Trust()}, nil
	}
	if err != nil {
		return err
	}
	if isOverride {
		return w.override(request, record)
	}
	if err := w.useToken(request.Secret, renewal, func() error { return claimed }); err != nil {
		return err
	}
	if err := w.storeClusterRecord(request.Cluster, record); err != nil {
		return err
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
	if err := checkTrust(request.Trust()); err != nil {
		return err
	}
	name := request.ClusterName
	if name == "" || len(name) > maxNameLength || strings.ContainsFunc(name, unicode.IsControl) {
		return refuse(model.Usage, "the request has no cluster name")
	}
	return nil
}

// checkIDUnclaimed rejects a stranger that names an enrolled cluster. An ordinary token must not give access to one.
func checkIDUnclaimed(request transport.WitnessEnrolRequest, enrolled transport.Trust, isMember func(transport.Trust) bool) error {
	if isMember(enrolled) {
		return nil
	}
	return refuse(model.Unsafe, "this witness already knows the cluster, but with another certificate or other keys; "+
		"to replace them, get a token with `vmctl witness token --cluster "+request.Cluster+"`")
}

func (w *witnessServer) storeClusterRecord(id string, record clusterRecord) error {
	err := w.db.Update(func(tx *store.Tx) error {
		_, err := clusterTable.Put(tx, id, record)
		return err
	})
	if err != nil {
		return fmt.Errorf("store the cluster: %w", err)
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
