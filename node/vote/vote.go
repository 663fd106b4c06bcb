package vote

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"strings"
	"sync"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/vm/boottime"
)

// The purposes of the connections to a voter. On PurposeVote, Hello.Guest names the caller's partner.
const (
	PurposeVote  = "vote"
	PurposeSweep = "vote-sweep"
)

const idPrefix = "vote:"

// ID returns the ID under which a node or a witness votes.
func ID(nodeOrWitnessID string) ha.NodeID { return ha.NodeID(idPrefix + nodeOrWitnessID) }

// InstalledID is like ID for a name that earlier hosts may have had. Their votes are lost, so each host is a voter of its own.
func InstalledID(node string, installation uint64) ha.NodeID {
	if installation == 0 {
		return ID(node)
	}
	return ID(fmt.Sprint(node, "@", installation))
}

// Voter is the inverse of ID and InstalledID. ok is false for a witness that serves a single pair.
func Voter(id ha.NodeID) (nodeOrWitnessID string, ok bool) {
	name, _, _ := strings.Cut(string(id), "@")
	return strings.CutPrefix(name, idPrefix)
}

var idPattern = regexp.MustCompile(idPrefix + `([a-z0-9.-]*)(@\d+)?`)

// WithPlainNames replaces the voter IDs in a message for the user with names.
func WithPlainNames(text string) string { return idPattern.ReplaceAllString(text, "$1") }

// Service is the voter of one agent or witness. It is safe for concurrent use.
type Service struct {
	DB *store.DB
	ID ha.NodeID
	// StartCount must be higher than at every earlier start.
	StartCount uint64
	Boot       boottime.Boot
	Log        *slog.Logger
	// OnFatalStoreError, if set, is called when the database accepts no more writes until it is
	// reopened. It is called before any state machine learns of the failure, and never concurrently.
	OnFatalStoreError func(error)
	// CountVote, if set, is called in each transaction that stores votes of the cluster.
	CountVote func(tx *store.Tx, cluster string) error

	budget bufferBudget

	mu          sync.Mutex
	writer      *writer
	grown       map[string]*cluster // by cluster ID
	singlePairs map[string]*cluster // by cluster ID
}

// Handlers returns the handlers of the connections of grown clusters, by purpose.
func (s *Service) Handlers() map[string]transport.ConnHandler {
	return map[string]transport.ConnHandler{PurposeVote: s.serveVotes, PurposeSweep: s.serveSweep}
}

func (s *Service) serveVotes(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	c, err := s.cluster(hello.Cluster)
	if err == nil && (!isValidName(hello.Node) || !isValidName(hello.Guest)) {
		err = errors.New("the pair's names are invalid")
	}
	if err == nil && c.isFormerHost(hello) {
		err = errExpelled
	}
	if err != nil {
		s.Log.Debug("connection refused", "cluster", hello.Cluster, "node", hello.Node, "partner", hello.Guest, "error", err)
		return
	}
	s.serveLink(ctx, conn, c, pairOf(hello.Node, hello.Guest), ha.NodeID(hello.Node))
}

// cluster returns the votes for the pairs of a grown cluster, and loads them on first use.
func (s *Service) cluster(id string) (*cluster, error) {
	s.lock()
	defer s.mu.Unlock()
	if c := s.grown[id]; c != nil {
		return c, nil
	}
	c := s.newCluster(id, id, seatTable{}, grownLimits)
	c.retired = map[retirement]bool{}
	if err := errors.Join(c.loadPairs(), c.loadExpelled(), c.loadInstallations()); err != nil {
		return nil, fmt.Errorf("load the witness's votes: %w", err)
	}
	s.grown[id] = c
	return c, nil
}

// SetID changes the ID under which an agent votes from now on.
func (s *Service) SetID(id ha.NodeID) {
	s.lock()
	defer s.mu.Unlock()
	if s.ID != id {
		s.ID = id
		clear(s.grown)
	}
}

// Forget deletes the votes that an agent has from an earlier membership of a cluster. It must not be a member now.
func (s *Service) Forget(clusterID string) error {
	s.lock()
	defer s.mu.Unlock()
	delete(s.grown, clusterID)
	return s.DB.UpdateIfChanged(func(tx *store.Tx) error {
		return errors.Join(deleteRows(tx, seatRows, clusterID), deleteRows(tx, expelledRows, clusterID), deleteRows(tx, installationRows, clusterID))
	})
}

// OpenSinglePair loads the votes of a cluster that has not grown, so that ServeSinglePair serves it. A
// cluster that is already open keeps its state machine, so the leases and votes that it has been
// granted remain in force. Only a witness may call OpenSinglePair: in an agent's database, the table
// of these votes holds the agent's own leases.
func (s *Service) OpenSinglePair(id, name string, limits Limits) error {
	s.lock()
	defer s.mu.Unlock()
	if s.singlePairs[id] != nil {
		return nil
	}
	c := s.newCluster(id, name, singlePairTable{}, limits)
	if err := c.loadPairs(); err != nil {
		return fmt.Errorf("load the leases of cluster %s: %w", name, err)
	}
	s.singlePairs[id] = c
	return nil
}

// ServeSinglePair is a witness's transport.ConnHandler for lease.ConnectionPurpose.
func (s *Service) ServeSinglePair(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	s.lock()
	c := s.singlePairs[hello.Cluster]
	s.mu.Unlock()
	if c == nil {
		s.Log.Info("connection refused", "cluster", hello.Cluster, "node", hello.Node, "error", "this witness does not know the cluster")
		return
	}
	s.serveLink(ctx, conn, c, singlePair, ha.NodeID(hello.Node))
}

// lock locks s.mu, and initializes the fields that it guards on first use.
func (s *Service) lock() {
	s.mu.Lock()
	if s.writer == nil {
		s.writer = newWriter(s.DB, s.Log, s.OnFatalStoreError)
		s.grown, s.singlePairs = map[string]*cluster{}, map[string]*cluster{}
	}
}
