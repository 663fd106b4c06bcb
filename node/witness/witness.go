package witness

import (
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

	"golang.org/x/sys/unix"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/transport"
	"vmctl/node/witness/porter"
	"vmctl/store"
)

// Config holds the settings of a witness.
type Config struct {
	Name      string
	StateDir  string
	Listen    string
	LowMemory bool           // return memory to the OS; for a process that runs only this witness
	Porter    porter.Command // command that runs the TLS handshake helper, porter.Main
	Log       *slog.Logger
}

func (c *Config) check() error {
	if c.StateDir == "" {
		return api.Errorf(api.Usage, "start the witness: --state-dir is empty")
	}
	if _, port, err := net.SplitHostPort(c.Listen); err != nil || port == "" {
		return api.Errorf(api.Usage, "start the witness: --listen: %v", transport.CheckAddr(c.Listen, transport.WitnessPort))
	}
	if c.Name == "" || len(c.Name) > maxNameLength || strings.ContainsFunc(c.Name, unicode.IsControl) {
		return api.Errorf(api.Usage, "start the witness: --name %q is not a name of 1 to %d characters", c.Name, maxNameLength)
	}
	if c.Porter.Path == "" {
		return errors.New("start the witness: no TLS handshake helper is configured")
	}
	return nil
}

// maxNameLength limits the display names of witnesses and clusters.
const maxNameLength = 63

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
	Name   string `msgpack:"name"`
	CACert []byte `msgpack:"ca_cert"`
}

var (
	selfTable    = store.NewTable[selfRecord]("witness")
	clusterTable = store.NewTable[clusterRecord]("clusters")
	leaseTable   = store.NewTable[ha.Record]("leases") // key: cluster/guest
)

const selfKey = "this"

// Witness serves enrolled clusters.
type Witness struct {
	config Config
	db     *store.DB
	self   selfRecord
	ready  func(addr string)
	loop   *loop

	mu       sync.Mutex
	clusters map[string]*cluster
}

// Run runs a witness until ctx is done. It calls ready with the listening address.
func Run(ctx context.Context, config Config, ready func(addr string)) (err error) {
	if err := config.check(); err != nil {
		return err
	}
	if err := os.MkdirAll(config.StateDir, 0o700); err != nil {
		return fmt.Errorf("create the state directory: %w", err)
	}
	db, err := store.Open(filepath.Join(config.StateDir, "witness.db"), store.Options{Log: config.Log})
	if errors.Is(err, store.ErrLocked) {
		return api.Errorf(api.Conflict, "start the witness: %v", err).WithHint("Another witness uses this --state-dir.")
	}
	if err != nil {
		return fmt.Errorf("start the witness: %w", err)
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	w := &Witness{config: config, db: db, clusters: map[string]*cluster{}, ready: ready}
	if err := w.load(); err != nil {
		return err
	}
	if err := w.ensureToken(); err != nil {
		return err
	}
	listener, err := listenWithRetry(config.Listen)
	if errors.Is(err, syscall.EADDRINUSE) {
		return api.Errorf(api.Conflict, "listen for clusters: %v", err).WithHint("Another program uses this address. Give this witness another --listen.")
	}
	if err != nil {
		return api.Errorf(api.Usage, "listen for clusters: %v", err).WithHint("Check that --listen is an address of this machine.")
	}
	return w.serve(ctx, listener)
}

// bindRetryTimeout is how long the porter of a killed witness may still hold the listening address.
const bindRetryTimeout = 2 * time.Second

func listenWithRetry(addr string) (*net.TCPListener, error) {
	listener, err := net.Listen("tcp", addr)
	for end := time.Now().Add(bindRetryTimeout); errors.Is(err, syscall.EADDRINUSE) && time.Now().Before(end); {
		time.Sleep(bindRetryTimeout / 100)
		listener, err = net.Listen("tcp", addr)
	}
	if err != nil {
		return nil, err
	}
	return listener.(*net.TCPListener), nil
}

// serve runs the event loop, the writer and the porter's supervisor. Each is stopped only after the
// components that use it.
func (w *Witness) serve(ctx context.Context, listener *net.TCPListener) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	writer := newWriter(w.db)
	loop, err := newLoop(writer, w.config.Log)
	if err != nil {
		return errors.Join(err, listener.Close())
	}
	writer.wakeLoop = loop.wake
	if w.config.LowMemory {
		loop.trim = trimMemory
	}
	w.loop = loop
	supervisor := &porter.Keeper{
		Command: w.config.Porter, Name: w.self.Name, Cert: w.self.Cert, Key: w.self.Key, House: w, Log: w.config.Log,
	}
	var looping, writing sync.WaitGroup
	var loopErr error
	writing.Go(writer.run)
	looping.Go(func() { loopErr = loop.run(ctx); cancel() })
	w.ready(listener.Addr().String())
	err = supervisor.Run(ctx, listener)
	cancel()
	looping.Wait()
	close(writer.batches)
	writing.Wait()
	return errors.Join(loopErr, err, loop.close())
}

// Take passes an authenticated link from the porter to the event loop.
func (w *Witness) Take(l porter.Link) {
	c := w.findCluster(l.Cluster)
	if c == nil {
		_ = unix.Close(l.FD)
		w.config.Log.Info("connection refused", "cluster", l.Cluster, "node", l.Node, "error", errUnknownCluster)
		return
	}
	w.loop.add(newLink(l, c))
}

// load loads or creates the witness's identity, increments its boot counter, and opens the enrolled
// clusters.
func (w *Witness) load() error {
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
	var enrolled []store.Row[clusterRecord]
	err = w.db.View(func(tx *store.Tx) (err error) {
		enrolled, err = clusterTable.List(tx, "")
		return err
	})
	if err != nil {
		return fmt.Errorf("load the clusters: %w", err)
	}
	for _, row := range enrolled {
		if err := w.openCluster(row.Key, row.Value.Name); err != nil {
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
	return selfRecord{ID: transport.WitnessID(transport.Fingerprint(cert)), Name: name, Cert: cert, Key: key}, nil
}

var errUnknownCluster = errors.New("this witness does not know the cluster")

// Authority returns the CA certificate of an enrolled cluster. The porter uses it to authenticate
// nodes.
func (w *Witness) Authority(id string) ([]byte, error) {
	record, err := w.loadClusterRecord(id)
	if errors.Is(err, store.ErrNotFound) {
		return nil, fmt.Errorf("this witness does not serve cluster %s; enrol it with `vmctl witness add`", id)
	}
	return record.CACert, err
}

func (w *Witness) findCluster(id string) *cluster {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.clusters[id]
}
