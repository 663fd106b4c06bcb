package member_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/vmihailenco/msgpack/v5"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/registry/member"
	"vmctl/node/transport"
	"vmctl/vm/wait"
	"vmctl/vm/wait/waittest"
)

// The tests of package registry that need a real etcd are here, so that etcd's server is not compiled for the race detector.

func TestMain(m *testing.M) {
	if len(os.Args) == 2 && os.Args[1] == "etcd" {
		os.Exit(member.Main(os.Stdin, os.Stderr))
	}
	os.Exit(m.Run())
}

// node stands for an agent: it has a copy of the roster, and runs a Registry.
type node struct {
	*registry.Registry
	t      *testing.T
	host   string
	dir    string
	id     atomic.Pointer[transport.TLSIdentity]
	silent atomic.Value // the name of a node that this one does not reach

	mu     sync.Mutex
	roster *records.Roster
}

// membership implements registry.Membership.
type membership struct {
	self  *node
	nodes map[string]*node
}

func (m membership) Identity() *transport.TLSIdentity { return m.self.id.Load() }
func (m membership) Roster() *records.Roster          { return m.self.known() }
func (m membership) AwaitRoster(context.Context)      {}
func (m membership) AddrOf(name string) string        { return m.nodes[name].addr() }

var lastHost atomic.Int32

// newNodes returns the running nodes a, b and c of the cluster "shop". Each has a loopback address of its own, because etcd's ports are fixed.
func newNodes(t *testing.T) (a, b, c *node) {
	t.Helper()
	id, err := transport.NewClusterIdentity("shop", "shop", "a")
	must(t, err)
	program, err := os.Executable()
	must(t, err)
	nodes := map[string]*node{}
	for _, name := range []string{"a", "b", "c"} {
		n := &node{t: t, dir: t.TempDir(), host: fmt.Sprintf("127.%d.%d.%d", 1+os.Getpid()/256%254, os.Getpid()%256, 1+lastHost.Add(1)%254)}
		n.Registry = &registry.Registry{
			Node: name, Dir: n.dir, Etcd: registry.Program{Command: []string{program, "etcd"}}, Log: slog.New(slog.DiscardHandler),
			Cluster: membership{n, nodes}, Silence: n.silenceOf,
			Adopt: func(_ context.Context, roster *records.Roster) error { n.adopt(roster); return nil },
		}
		n.id.Store(id)
		nodes[name] = n
	}
	for _, n := range nodes {
		n.start()
	}
	return nodes["a"], nodes["b"], nodes["c"]
}

func (n *node) start() {
	var running sync.WaitGroup
	running.Go(func() { n.Run(n.t.Context()) })
	n.t.Cleanup(running.Wait)
}

func (n *node) addr() string { return n.host + ":17440" }

func (n *node) silenceOf(other string) time.Duration {
	if n.silent.Load() == other {
		return time.Second
	}
	return 0
}

func (n *node) known() *records.Roster {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.roster
}

func (n *node) adopt(roster *records.Roster) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if roster.NewerThan(n.roster) {
		n.roster = roster
	}
}

// bootstrap creates an etcd on the node, and passes the roster to the cluster's other nodes.
func (n *node) bootstrap(generation uint64, others ...*node) {
	n.t.Helper()
	roster := &records.Roster{
		Generation: generation, Seed: n.Node, Version: 1, ReprotectAfter: time.Hour, Etcd: []records.EtcdMember{{Node: n.Node, Addr: n.addr()}},
	}
	for _, m := range append(others, n) {
		roster.Members = append(roster.Members, records.RosterMember{Name: m.Node, Addr: m.addr()})
	}
	must(n.t, n.Bootstrap(n.t.Context(), roster))
	if !n.known().IsActive() || n.known().Generation != generation {
		n.t.Fatalf("after the bootstrap, %s has the roster %+v", n.Node, n.known())
	}
	for _, other := range others {
		other.adopt(roster)
	}
}

// etcd returns a plain client of the node's member.
func (n *node) etcd() *clientv3.Client {
	n.t.Helper()
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"https://" + n.host + ":17444"}, TLS: transport.ServiceClientConfig("Etcd.vmctl", n.Cluster.Identity), Logger: zap.NewNop(),
	})
	must(n.t, err)
	n.t.Cleanup(func() { client.Close() })
	return client
}

func (n *node) dataDirs() (names []string) {
	paths, _ := filepath.Glob(filepath.Join(n.dir, "data-*"))
	for _, path := range paths {
		names = append(names, filepath.Base(path))
	}
	return names
}

var errNameTaken = errors.New("the name is taken")

// reserve returns the decision to give a guest a name that no other guest has.
func reserve(name, owner string) func(map[string]registry.Entry) (registry.Entry, error) {
	return func(all map[string]registry.Entry) (registry.Entry, error) {
		for _, e := range all {
			if e.Name == name {
				return registry.Entry{}, errNameTaken
			}
		}
		return registry.Entry{Name: name, Seat: 1, Owner: owner, Partner: "c"}, nil
	}
}

func (n *node) expectGuests(want ...string) {
	n.t.Helper()
	all, err := n.Guests(n.t.Context())
	if got := slices.Sorted(maps.Keys(all)); err != nil || !slices.Equal(got, want) {
		n.t.Fatalf("%s reads the guests %q, want %q: %v", n.Node, got, want, err)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func expectUnavailable(t *testing.T, err error, reason string) {
	t.Helper()
	if err == nil || model.AsError(err).Code != model.Unreachable || !strings.Contains(err.Error(), "etcd is unavailable: "+reason) {
		t.Fatalf("got %v, want an unavailable etcd with %q", err, reason)
	}
}

// eventually polls in real time, because etcd is another process.
var eventually = waittest.Poller{Interval: 20 * time.Millisecond, Timeout: time.Minute}.Until

// TestTwoNodesShareAnEtcd takes one etcd through its life, because each new one needs up to two seconds for its first election.
func TestTwoNodesShareAnEtcd(t *testing.T) {
	t.Parallel()
	a, b, _ := newNodes(t)
	_, err := a.Guests(t.Context())
	expectUnavailable(t, err, "this node is not in a grown cluster")
	a.bootstrap(1, b)
	checkGuestTransactions(t, a, b)
	checkRosterTransactions(t, a, b)
	checkStoredKeys(t, a)
	eventually(t, "b has the roster that a has stored", func() bool { return b.known().Version == a.known().Version })
	checkRefusals(t, a, b)

	b.bootstrap(2, a)
	a.expectGuests()
	must(t, a.UpdateGuest(t.Context(), "u4", reserve("till", "a")))
	b.expectGuests("u4")
	eventually(t, "a has deleted the former etcd", func() bool { return len(a.dataDirs()) == 0 })
	if dirs := b.dataDirs(); !slices.Equal(dirs, []string{"data-2-b-0"}) {
		t.Errorf("the new etcd has the directories %q", dirs)
	}
}

// checkGuestTransactions lets b write between a's read and a's write.
func checkGuestTransactions(t *testing.T, a, b *node) {
	ctx := t.Context()
	for _, c := range []struct {
		uuid, name, rivalUUID, rivalName string
		want                             error
	}{{"u0", "till", "u1", "till", errNameTaken}, {"u2", "scale", "u3", "door", nil}} {
		decisions := 0
		err := a.UpdateGuest(ctx, c.uuid, func(all map[string]registry.Entry) (registry.Entry, error) {
			if decisions++; decisions == 1 {
				must(t, b.UpdateGuest(ctx, c.rivalUUID, reserve(c.rivalName, "b")))
			}
			return reserve(c.name, "a")(all)
		})
		if err != c.want || decisions != 2 {
			t.Fatalf("the reservation of %s got %v after %d decisions, want %v after 2", c.name, err, decisions, c.want)
		}
	}
	b.expectGuests("u1", "u2", "u3")
	want := registry.Entry{Name: "scale", Seat: 2, Owner: "b", Partner: "a", Epoch: 3, CopyBytes: 1 << 40}
	decisions := 0
	must(t, b.UpdateGuest(ctx, "u2", func(map[string]registry.Entry) (registry.Entry, error) {
		if decisions++; decisions == 1 {
			must(t, a.UpdateRoster(ctx, func(*records.Roster) error { return nil }))
		}
		return want, nil
	}))
	if all, err := a.Guests(ctx); err != nil || all["u2"] != want || decisions != 1 {
		t.Fatalf("beside a change of the roster, %d decisions have stored %+v: %v", decisions, all["u2"], err)
	}
}

func checkRosterTransactions(t *testing.T, a, b *node) {
	ctx, before, attempts := t.Context(), a.known().Version, 0
	must(t, a.UpdateRoster(ctx, func(roster *records.Roster) error {
		if attempts++; attempts == 1 {
			must(t, b.UpdateRoster(ctx, func(roster *records.Roster) error { roster.Witness = "w"; return nil }))
		}
		roster.Lease = 4 * time.Second
		return nil
	}))
	if got := a.known(); attempts != 2 || got.Version != before+2 || got.Witness != "w" || got.Lease != 4*time.Second {
		t.Fatalf("after %d attempts, two changes of version %d have made %+v", attempts, before, got)
	}
	refusal := errors.New("refused")
	if err := a.UpdateRoster(ctx, func(roster *records.Roster) error { roster.Shrunk = true; return refusal }); err != refusal || a.known().Shrunk {
		t.Fatalf("a refused change got %v, and has left %+v", err, a.known())
	}
}

// checkStoredKeys spells out what the nodes of other releases read.
func checkStoredKeys(t *testing.T, a *node) {
	all, err := a.etcd().Get(t.Context(), "", clientv3.WithPrefix())
	must(t, err)
	stored := map[string]string{}
	for _, kv := range all.Kvs {
		var value map[string]any
		must(t, msgpack.Unmarshal(kv.Value, &value))
		stored[string(kv.Key)] = fmt.Sprint(value)
	}
	want := map[string]string{
		"/vmctl/shop/1-a/guests/u1": "map[name:till owner:b partner:c seat:1]",
		"/vmctl/shop/1-a/guests/u2": "map[copy_bytes:1099511627776 epoch:3 name:scale owner:b partner:a seat:2]",
		"/vmctl/shop/1-a/guests/u3": "map[name:door owner:b partner:c seat:1]",
		"/vmctl/shop/1-a/roster": fmt.Sprintf("map[etcd:[map[added:0 addr:%[1]s node:a]] generation:1 lease:4000000000 "+
			"members:[map[addr:%[2]s name:b] map[addr:%[1]s name:a]] reprotect_after:3600000000000 seed:a version:4 witness:w]",
			a.addr(), a.known().Members[0].Addr),
	}
	if !maps.Equal(stored, want) {
		t.Fatalf("etcd holds\n%v, want\n%v", stored, want)
	}
}

// checkRefusals ends with an etcd that has lost the roster.
func checkRefusals(t *testing.T, a, b *node) {
	ctx, unchanged := t.Context(), func(*records.Roster) error { return nil }
	b.silent.Store("a")
	expectUnavailable(t, b.UpdateRoster(ctx, unchanged), "no host of an etcd member is reachable")
	b.silent.Store("")

	newer := *a.known()
	newer.Version++
	expectUnavailable(t, a.UpdateRosterOf(ctx, &newer, unchanged), "its data is older than this node's")

	cancelled, cancel := context.WithCancel(ctx)
	cancel()
	if _, err := a.Guests(cancelled); err != context.Canceled {
		t.Fatalf("a cancelled read got %v", err)
	}

	_, err := a.etcd().Delete(ctx, "/vmctl/shop/1-a/roster")
	must(t, err)
	expectUnavailable(t, a.UpdateRoster(ctx, unchanged), "it has lost the cluster's data")
}

// TestMemberIsAdded stops at the second member, because etcd accepts a third only five seconds later. The end-to-end tests have three.
func TestMemberIsAdded(t *testing.T) {
	t.Parallel()
	a, b, c := newNodes(t)
	a.silent.Store("c")
	a.bootstrap(1, c, b)
	must(t, a.UpdateGuest(t.Context(), "u1", reserve("till", "a")))
	eventually(t, "etcd has a second member", func() bool { return len(a.known().Etcd) > 1 })
	added := records.EtcdMember{Node: "b", Addr: b.addr(), Added: 2, Learner: true}
	if got := a.known().Etcd[1:]; !slices.Equal(got, []records.EtcdMember{added}) {
		t.Fatalf("the roster has the new members %+v, want %+v", got, added)
	}
	b.adopt(a.known())
	added.Learner = false
	eventually(t, "b votes", func() bool { return slices.Contains(a.known().Etcd, added) })

	b.adopt(a.known())
	b.silent.Store("a") // b must use its own member
	b.expectGuests("u1")
	list, err := b.etcd().MemberList(t.Context())
	must(t, err)
	peers := map[string]string{}
	for _, m := range list.Members {
		peers[m.Name] = fmt.Sprint(m.PeerURLs, m.IsLearner)
	}
	if want := map[string]string{"a": "[https://" + a.host + ":17445] false", "b": "[https://" + b.host + ":17445] false"}; !maps.Equal(peers, want) {
		t.Errorf("etcd has the members %v, want %v", peers, want)
	}
	if dirs := slices.Concat(a.dataDirs(), b.dataDirs(), c.dataDirs()); !slices.Equal(dirs, []string{"data-1-a-0", "data-1-a-2"}) {
		t.Errorf("the nodes have the directories %q", dirs)
	}
}

func (membership) IsTrusted() bool { return true }

func TestBootstrapFollowsARotation(t *testing.T) {
	a, _, _ := newNodes(t)
	authority, err := a.id.Load().NextAuthority()
	must(t, err)
	stored, err := a.id.Load().UnderAuthority(authority)
	must(t, err)
	rotated, err := transport.ParseTLSIdentity(stored)
	must(t, err)
	var rotation sync.WaitGroup
	defer rotation.Wait()
	rotation.Go(func() { // long before the new member answers
		for !a.hasCredentials() && wait.Sleep(t.Context(), time.Millisecond) {
		}
		a.id.Store(rotated)
	})
	a.bootstrap(1)
}

func (n *node) hasCredentials() bool {
	_, err := os.Stat(filepath.Join(n.dir, "ca.crt"))
	return err == nil
}
