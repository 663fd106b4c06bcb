package registry

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/vmihailenco/msgpack/v5"
	clientv3 "go.etcd.io/etcd/client/v3"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
)

// requestTimeout limits one operation on etcd. It spans a leader election.
const requestTimeout = 5 * time.Second

// Membership is the node's stored view of its cluster. cluster.Members implements it.
type Membership interface {
	// Identity returns nil outside a cluster.
	Identity() *transport.TLSIdentity
	// Roster returns the node's copy of the roster, or nil. AwaitRoster waits until it has one.
	Roster() *records.Roster
	AwaitRoster(context.Context)
	// AddrOf returns a node's address.
	AddrOf(node string) string
	// IsTrusted is false while this node's state directory may be a copy.
	IsTrusted() bool
}

// Registry is a node's access to etcd. It is safe for concurrent use.
type Registry struct {
	Node    string
	Dir     string // holds the data and the certificates of the local etcd member
	Etcd    Etcd
	Cluster Membership
	// Adopt offers the node a newer roster.
	Adopt func(context.Context, *records.Roster) error
	// Silence returns for how long a node has been unreachable, or 0. It is endless for a host that is not worth waiting for.
	Silence func(node string) time.Duration
	Log     *slog.Logger

	memberMu task.Mutex // guards member, and is held during a bootstrap
	member   *process

	memberFailure atomic.Pointer[memberFailure]

	mu         sync.Mutex
	client     Client
	clientFor  string       // the key prefix for which client was opened
	clientPins keyring.Pins // at that time
	lastOK     time.Time    // when etcd last had a quorum
	problem    string       // why the last poll failed
}

// session is a connection to the etcd of one generation.
type session struct {
	Client
	prefix   string
	identity *transport.TLSIdentity
}

func (r *Registry) open(roster *records.Roster) (session, error) {
	id := r.Cluster.Identity()
	if id == nil || roster == nil {
		return session{}, errors.New("this node is not in a grown cluster")
	}
	if !r.Cluster.IsTrusted() {
		return session{}, errors.New("the cluster does not accept this node's state directory")
	}
	prefix, endpoints := fmt.Sprintf("/vmctl/%s/%d-%s/", id.Cluster, roster.Generation, roster.Seed), r.endpoints(roster)
	if len(endpoints) == 0 {
		return session{}, errors.New("no host of an etcd member is reachable")
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.clientFor != prefix || id.Pins.BarsMoreThan(r.clientPins) && roster.External == nil { // a connection may lead to a revoked host
		config, err := clientTLS(r.Cluster.Identity, roster.External)
		if err != nil {
			return session{}, err
		}
		client, err := r.Etcd.Connect(endpoints, config)
		if err != nil {
			return session{}, err
		}
		r.closeLocked()
		r.client, r.clientFor, r.clientPins = client, prefix, id.Pins
	}
	if !slices.Equal(r.client.Endpoints(), endpoints) {
		r.client.SetEndpoints(endpoints...)
	}
	return session{r.client, prefix, id}, nil
}

// endpoints omits unreachable hosts, because gRPC takes many seconds to give up on a host without power.
func (r *Registry) endpoints(roster *records.Roster) (urls []string) {
	if roster.External != nil {
		return roster.External.URLs
	}
	for _, m := range roster.Etcd {
		if !m.Learner && !roster.IsOfFormerHost(m) && (m.Node == r.Node || r.Silence(m.Node) == 0) {
			urls = append(urls, clientURL(m.Addr))
		}
	}
	return urls
}

func clientTLS(identity func() *transport.TLSIdentity, external *records.ExternalEtcd) (*tls.Config, error) {
	if external == nil {
		return transport.ServiceClientConfig(ServerName, identity), nil
	}
	if !strings.HasPrefix(external.URLs[0], "https://") {
		return nil, nil
	}
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if external.CA != "" {
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM([]byte(external.CA)) {
			return nil, errors.New("the CA file has no certificate in PEM format")
		}
	}
	if external.Cert+external.Key != "" {
		pair, err := tls.X509KeyPair([]byte(external.Cert), []byte(external.Key))
		if err != nil {
			return nil, fmt.Errorf("read the client certificate and its key: %w", err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

func (r *Registry) closeClient() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closeLocked()
}

func (r *Registry) closeLocked() {
	if r.client != nil {
		r.client.Close()
	}
	r.client, r.clientFor = nil, ""
}

// refusal carries an error of a caller's function through do, which words all others as etcd's.
type refusal struct{ error }

// do calls operation with a timeout.
func (r *Registry) do(ctx context.Context, roster *records.Roster, operation func(context.Context, session) error) error {
	limited, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	s, err := r.open(roster)
	if err == nil {
		err = operation(clientv3.WithRequireLeader(limited), s)
	}
	var refused refusal
	switch {
	case err == nil:
		return nil
	case errors.As(err, &refused):
		return refused.error
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case errors.Is(err, context.DeadlineExceeded):
		err = fmt.Errorf("it has no quorum, or did not answer within %v", requestTimeout)
	}
	return model.Errorf(model.Unreachable, "etcd is unavailable: %v", err).
		WithHint("Guests still run, start, stop and fail over. %s.", r.RepairAdvice())
}

func (s session) rosterKey() string { return s.prefix + "roster" }

// readRoster returns the roster and its revision. The credentials of an external etcd are not stored
// in that etcd, so they come from local.
func (s session) readRoster(ctx context.Context, local *records.Roster) (*records.Roster, int64, error) {
	got, err := s.Get(ctx, s.rosterKey())
	if err != nil {
		return nil, 0, err
	}
	if len(got.Kvs) == 0 {
		return nil, 0, errors.New("it has lost the cluster's data")
	}
	roster := new(records.Roster)
	if err := msgpack.Unmarshal(got.Kvs[0].Value, roster); err != nil {
		return nil, 0, fmt.Errorf("decode the roster: %w", err)
	}
	if roster.External = local.External; local.NewerThan(roster) { // etcd was restored from a backup
		return nil, 0, errors.New("its data is older than this node's")
	}
	return roster, got.Kvs[0].ModRevision, nil
}

// writeRoster stores a roster if the stored one still has the given revision.
func (s session) writeRoster(ctx context.Context, roster records.Roster, revision int64) (written bool, _ error) {
	roster.External = nil
	return s.putIf(ctx, clientv3.Compare(clientv3.ModRevision(s.rosterKey()), "=", revision), s.rosterKey(), revision, roster)
}

// UpdateRoster changes the roster in etcd, and then has this node adopt it. change may be called
// more than once.
func (r *Registry) UpdateRoster(ctx context.Context, change func(*records.Roster) error) error {
	return r.UpdateRosterOf(ctx, r.Cluster.Roster(), change)
}

// UpdateRosterOf is like UpdateRoster, but uses the etcd of a roster that this node may not have adopted.
func (r *Registry) UpdateRosterOf(ctx context.Context, known *records.Roster, change func(*records.Roster) error) error {
	var next *records.Roster
	err := r.do(ctx, known, func(ctx context.Context, s session) (err error) {
		for written, revision := false, int64(0); !written && err == nil; {
			if next, revision, err = s.readRoster(ctx, known); err != nil {
				return err
			}
			next.Version++
			if err := change(next); err != nil {
				return refusal{err}
			}
			written, err = s.writeRoster(ctx, *next, revision)
		}
		return err
	})
	if err != nil {
		return err
	}
	return r.Adopt(context.WithoutCancel(ctx), next)
}

// Entry is etcd's record of a guest. It reserves the guest's name, its next seat and the capacity of
// its hosts, until the guest's own record has reached every node.
type Entry struct {
	Name    string `msgpack:"name"` // empty if the guest was removed
	Seat    uint64 `msgpack:"seat"`
	Owner   string `msgpack:"owner"`
	Partner string `msgpack:"partner"`
	// Epoch tells a restored guest's entry from the one that its removal has not released yet.
	Epoch uint64 `msgpack:"epoch,omitempty"`
	// CopyBytes is the size of the disks while they are first copied to Partner.
	CopyBytes int64 `msgpack:"copy_bytes,omitempty"`
}

func (s session) readGuests(ctx context.Context) (entries map[string]Entry, revision int64, _ error) {
	got, err := s.Get(ctx, s.prefix+"guests/", clientv3.WithPrefix())
	if err != nil {
		return nil, 0, err
	}
	entries = make(map[string]Entry, len(got.Kvs))
	for _, kv := range got.Kvs {
		var e Entry
		if err := msgpack.Unmarshal(kv.Value, &e); err != nil {
			return nil, 0, fmt.Errorf("decode %s: %w", kv.Key, err)
		}
		entries[strings.TrimPrefix(string(kv.Key), s.prefix+"guests/")] = e
	}
	return entries, got.Header.Revision, nil
}

// Guests returns all entries by UUID, from a linearizable read.
func (r *Registry) Guests(ctx context.Context) (entries map[string]Entry, _ error) {
	err := r.do(ctx, r.Cluster.Roster(), func(ctx context.Context, s session) (err error) {
		entries, _, err = s.readGuests(ctx)
		return err
	})
	return entries, err
}

// UpdateGuest stores the entry that decide returns, provided that no entry has changed since decide
// saw them. It calls decide again otherwise.
func (r *Registry) UpdateGuest(ctx context.Context, uuid string, decide func(all map[string]Entry) (Entry, error)) error {
	return r.do(ctx, r.Cluster.Roster(), func(ctx context.Context, s session) error {
		for {
			all, revision, err := s.readGuests(ctx)
			if err != nil {
				return err
			}
			if _, isKnown := all[uuid]; !isKnown { // it may have been pruned
				all[uuid] = Entry{Seat: all[retiredKey].Seat, Owner: r.Node}
			}
			next, err := decide(all)
			if err != nil {
				return refusal{err}
			}
			unchanged := clientv3.Compare(clientv3.ModRevision(s.prefix+"guests/").WithPrefix(), "<", revision+1)
			if written, err := s.putIf(ctx, unchanged, s.prefix+"guests/"+uuid, revision, next); written || err != nil {
				return err
			}
		}
	})
}

// retiredKey stands in for a UUID. Its entry has the highest seat of all guests whose entries were pruned.
const retiredKey = "retired"

// maxPruned is below etcd's limit of operations in a transaction.
const maxPruned = 100

// PruneGuests deletes entries of removed guests. Every node must know retiredKey.
func (r *Registry) PruneGuests(ctx context.Context) error {
	return r.do(ctx, r.Cluster.Roster(), func(ctx context.Context, s session) error {
		all, revision, err := s.readGuests(ctx)
		retired, deletions := all[retiredKey], []clientv3.Op{}
		for uuid, e := range all {
			if e.Name == "" && uuid != retiredKey && len(deletions) < maxPruned {
				retired.Seat, deletions = max(retired.Seat, e.Seat), append(deletions, clientv3.OpDelete(s.prefix+"guests/"+uuid))
			}
		}
		if len(deletions) == 0 {
			return err
		}
		data, err := msgpack.Marshal(retired)
		if err == nil {
			unchanged := clientv3.Compare(clientv3.ModRevision(s.prefix+"guests/").WithPrefix(), "<", revision+1)
			_, err = s.Txn(ctx).If(unchanged).Then(append(deletions, clientv3.OpPut(s.prefix+"guests/"+retiredKey, string(data)))...).Commit()
		}
		return err
	})
}

// Health returns why etcd was unavailable at the last poll and for how long it has been, or "".
func (r *Registry) Health() (problem string, duration time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.problem, time.Since(r.lastOK)
}

// poll checks that etcd has a quorum, and adopts its roster. A node that was removed learns of it only this way.
func (r *Registry) poll(ctx context.Context) {
	var roster *records.Roster
	err := r.do(ctx, r.Cluster.Roster(), func(ctx context.Context, s session) (err error) {
		roster, _, err = s.readRoster(ctx, r.Cluster.Roster())
		return err
	})
	r.setHealth(err)
	if err == nil {
		if err := r.Adopt(ctx, roster); err != nil {
			r.Log.Warn("cannot store the cluster's roster", "error", err)
		}
	}
}

func (r *Registry) setHealth(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.problem = ""; err == nil {
		r.lastOK = time.Now()
	} else {
		r.problem = model.AsError(err).Message
	}
}
