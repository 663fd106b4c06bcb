package witness

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"
	"unicode"

	"vmctl/ha/wire"
	"vmctl/node/lease"
	"vmctl/node/model"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/node/transport/lineage"
	"vmctl/node/vote"
	"vmctl/store"
	"vmctl/vm/boottime"
)

// Config holds the settings of a witness.
type Config struct {
	Name     string
	StateDir string
	Listen   string
	Log      *slog.Logger

	// A simulated host sets these.
	Boot    boottime.Boot
	Network transport.Network
}

func (c *Config) listen() (net.Listener, error) {
	if c.Network != nil {
		return c.Network.Listen(c.Listen)
	}
	return net.Listen("tcp", c.Listen)
}

func (c *Config) check() error {
	if c.StateDir == "" {
		return model.Errorf(model.Usage, "start the witness: --state-dir is empty")
	}
	if _, port, err := net.SplitHostPort(c.Listen); err != nil || port == "" {
		return model.Errorf(model.Usage, "start the witness: --listen: %v", transport.CheckAddr(c.Listen, transport.WitnessPort))
	}
	if c.Name == "" || len(c.Name) > maxNameLength || strings.ContainsFunc(c.Name, unicode.IsControl) {
		return model.Errorf(model.Usage, "start the witness: --name %q is not a name of 1 to %d characters", c.Name, maxNameLength)
	}
	return nil
}

// Defaults of `vmctl witness run`.
const (
	DefaultStateDir = "/var/lib/vmctl-witness"
	DefaultListen   = ":" + transport.WitnessPort
)

// maxNameLength limits the display names of witnesses and clusters.
const maxNameLength = 63

// pairLimits applies to each cluster that is a single pair. Package vote has the limits of a grown cluster,
// because they also apply at an agent.
var pairLimits = vote.Limits{Links: maxLinks, MessageRate: maxMessageRate, Elements: 2 * maxGuests, Nodes: maxNodes, Guests: maxGuests}

const (
	maxLinks       = 4
	maxMessageRate = 200
	maxNodes       = 64
	maxGuests      = 1024
)

// connOptions keeps the read buffer small, because a witness has thousands of connections. The timeouts end
// a stalled enrolment.
var connOptions = wire.Options{ReadBufferSize: 512, ReadTimeout: 5 * time.Second, WriteTimeout: 5 * time.Second}

// selfRecord is the witness's stored identity. Boot counts its starts.
type selfRecord struct {
	ID   string `msgpack:"id"`
	Name string `msgpack:"name"`
	Cert []byte `msgpack:"cert"`
	Key  []byte `msgpack:"key"`
	Boot uint64 `msgpack:"boot"`
}

// clusterRecord is the stored record of an enrolled cluster.
type clusterRecord struct {
	Name            string `msgpack:"name"`
	transport.Trust `msgpack:",inline"`
}

var (
	selfTable    = store.NewTable[selfRecord]("witness")
	clusterTable = store.NewTable[clusterRecord]("clusters")
)

const (
	selfKey      = "this"
	databaseName = "witness.db"
)

// witnessServer serves enrolled clusters.
type witnessServer struct {
	config Config
	db     *store.DB
	self   selfRecord
	votes  *vote.Service
	gate   *lineage.Gate

	enrolments chan struct{} // one element per enrolment in progress
	enrolMu    sync.Mutex    // serializes the changes of clusters' records, from their authorization on

	stopServing context.CancelFunc
	storeErr    error // the first fatal error of the store
}

// Run runs a witness until ctx is done. It calls onListening with the listening address once the
// socket is open.
func Run(ctx context.Context, config Config, onListening func(addr string)) (err error) {
	if err := config.check(); err != nil {
		return err
	}
	if err := os.MkdirAll(config.StateDir, 0o700); err != nil {
		return fmt.Errorf("create the state directory: %w", err)
	}
	db, err := store.Open(filepath.Join(config.StateDir, databaseName), store.Options{Log: config.Log})
	if errors.Is(err, store.ErrLocked) {
		return model.Errorf(model.Conflict, "start the witness: %v", err).WithHint("Another witness uses this --state-dir.")
	}
	if err != nil {
		return fmt.Errorf("start the witness: %w", err)
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	w, err := newWitness(config, db)
	if err != nil {
		return err
	}
	listener, err := config.listen()
	if errors.Is(err, syscall.EADDRINUSE) {
		return model.Errorf(model.Conflict, "listen for clusters: %v", err).WithHint("Another program uses this address. Give this witness another --listen.")
	}
	if err != nil {
		return model.Errorf(model.Usage, "listen for clusters: %v", err).WithHint("Check that --listen is an address of this machine.")
	}
	onListening(listener.Addr().String())
	return w.serve(ctx, listener)
}

func newWitness(config Config, db *store.DB) (*witnessServer, error) {
	w := &witnessServer{config: config, db: db, enrolments: make(chan struct{}, maxEnrolments)}
	if err := w.loadIdentity(); err != nil {
		return nil, err
	}
	if err := w.startGate(); err != nil {
		return nil, err
	}
	w.votes = &vote.Service{
		DB: db, ID: vote.ID(w.self.ID), StartCount: w.self.Boot, Boot: config.Boot, Log: config.Log,
		OnFatalStoreError: w.stopForStore, CountVote: w.gate.CountVote,
	}
	if err := w.openClusters(); err != nil {
		return nil, err
	}
	if err := w.ensureToken(); err != nil {
		return nil, err
	}
	return w, nil
}

// startGate refuses a copy of a running witness. The nodes judge a directory that has merely moved, when they connect.
func (w *witnessServer) startGate() error {
	w.gate = lineage.New(w.db, lineage.Options{IsWitness: true})
	if err := w.gate.Start(lineage.PlaceOf(filepath.Join(w.config.StateDir, databaseName)), true); err != nil {
		return err
	}
	if w.gate.Standing().IsFinal() {
		return model.Errorf(model.Unsafe, "start the witness: %s is a copy that was made while the witness ran, so it may lack votes", w.config.StateDir).
			WithHint("Empty the directory, start the witness, and add it to each cluster with `vmctl witness token` and `vmctl witness add`.")
	}
	w.gate.ChangeStanding(lineage.Trusted)
	return nil
}

// serve accepts connections until ctx is done or the store fails permanently.
func (w *witnessServer) serve(ctx context.Context, listener net.Listener) error {
	defer listener.Close()
	keyPair, err := transport.ParseWitnessKeyPair(w.self.Cert, w.self.Key)
	if err != nil {
		return err
	}
	handlers := w.votes.Handlers()
	handlers[lease.ConnectionPurpose], handlers[transport.PurposeEnrol] = w.votes.ServeSinglePair, w.serveEnrol
	handlers[transport.PurposePins] = w.servePins
	server := &transport.Server{
		Self:       w.self.Name,
		Authorizer: transport.WitnessAuthorizer{KeyPair: keyPair, LookupTrust: w.lookupTrust},
		Gate:       w.gate,
		Network:    w.config.Network,
		Handlers:   handlers,
		Options:    connOptions,
		LowMemory:  true,
		Log:        w.config.Log,
	}
	defer task.Start(context.WithoutCancel(ctx), w.gate.Run)() // outlasts the last vote
	ctx, w.stopServing = context.WithCancel(ctx)
	defer w.stopServing()
	err = server.Serve(ctx, listener) // waits for all connections, and so for all writes
	return errors.Join(w.storeErr, err)
}

func (w *witnessServer) stopForStore(err error) {
	w.storeErr = cmp.Or(w.storeErr, err)
	w.stopServing()
}

// loadIdentity loads or creates the witness's identity, and counts this start.
func (w *witnessServer) loadIdentity() error {
	err := w.db.Update(func(tx *store.Tx) error {
		row, err := selfTable.Get(tx, selfKey)
		switch {
		case errors.Is(err, store.ErrNotFound):
			if row.Value, err = newSelfRecord(w.config.Name); err != nil {
				return err
			}
		case err != nil:
			return err
		}
		w.self = row.Value
		w.self.Boot++
		_, err = selfTable.Put(tx, selfKey, w.self)
		return err
	})
	if err != nil {
		return fmt.Errorf("load the witness's identity: %w", err)
	}
	return nil
}

// openClusters loads the votes of the enrolled clusters.
func (w *witnessServer) openClusters() error {
	var enrolled []store.Row[clusterRecord]
	err := w.db.View(func(tx *store.Tx) (err error) {
		enrolled, err = clusterTable.List(tx, "")
		return err
	})
	if err != nil {
		return fmt.Errorf("load the clusters: %w", err)
	}
	for _, row := range enrolled {
		if err := w.votes.OpenSinglePair(row.Key, row.Value.Name, pairLimits); err != nil {
			return err
		}
	}
	return nil
}

func newSelfRecord(name string) (selfRecord, error) {
	cert, key, err := transport.NewWitnessKeyPair(name)
	if err != nil {
		return selfRecord{}, err
	}
	return selfRecord{ID: transport.WitnessID(transport.CertFingerprint(cert)), Name: name, Cert: cert, Key: key}, nil
}
