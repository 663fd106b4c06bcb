package service

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events/eventstest"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/lease/leasetest"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/host"
)

// testNode is a node's services on top of a real store, lease core, start planner and guest
// manager. QEMU and the peer are fakes. It belongs in a synctest bubble, where timeouts cost no
// time.
type testNode struct {
	*GuestCommands
	t       *testing.T
	dir     string
	cluster *Cluster
	desk    *eventstest.Fixture
	qemu    *fakeHypervisor
	peer    *fakePeer
}

// testHostMemory is the memory that each node has for guests: enough for one guest of
// largeGuestMemory, but not for two.
const (
	testHostMemory   = 1024 * vm.MiB
	largeGuestMemory = 512 * vm.MiB
)

// withNode runs test in a synctest bubble with node a, which is not in a cluster.
func withNode(t *testing.T, test func(*testing.T, *testNode)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(t, newTestNode(t, "a", "a:7440")) })
}

// withPair runs test in a synctest bubble with node a, whose peer b is reachable.
func withPair(t *testing.T, test func(*testing.T, *testNode)) {
	t.Helper()
	withNode(t, func(t *testing.T, n *testNode) {
		n.pair()
		test(t, n)
	})
}

func newTestNode(t *testing.T, name, addr string) *testNode {
	t.Helper()
	dir, err := os.MkdirTemp("/dev/shm", "vmctl-") // fsync is free, and socket paths are short
	mustSucceed(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	db, log := eventstest.OpenDB(t, filepath.Join(dir, "vmctl.db")), slog.New(slog.DiscardHandler)
	t.Cleanup(func() { _ = db.Close() })
	self, err := cluster.RecordAgentStart(db, name)
	mustSucceed(t, err)

	n := &testNode{t: t, dir: dir, desk: eventstest.NewFixture(t, db), qemu: &fakeHypervisor{}}
	journal, alarms := n.desk.Journal, n.desk.Alarms
	members, peer := cluster.NewMembers(db, name, transport.Path{Addr: addr}), cluster.NewPeerMonitor(db, journal, alarms, log)
	exchange, core, planner := cluster.NewRecordSyncer(db, members, log), leasetest.NewDriver(db), guest.NewStartPlanner(name)
	n.peer = &fakePeer{deliver: func(m ha.Message) { core.Deliver("", m) }, replies: map[string]any{}}
	machine := vm.Host{CPUs: 4, Memory: testHostMemory, QEMUImg: filepath.Join(dir, "qemu-img")}
	runner := &run.Runner{
		Host: machine, Platform: vm.Platform{LaunchGuard: n.qemu.launch, DialMonitor: n.qemu.dial, Network: noTaps{}, Log: log}, Core: core, Journal: journal, Log: log,
		WatchGuard: func(guard.LaunchConfig) func() { return func() {} }, UsedDisks: func(string) []string { return nil },
	}
	never := func() bool { return false }
	guests := guest.NewManager(&guest.NodeDeps{
		Name: name, RAMDir: dir, DB: db, Core: core, Planner: planner, Journal: journal, Alarms: alarms, Runner: runner,
		IsShuttingDown: never, CheckPeerAcceptsGuests: peer.CheckAcceptsGuests,
		State: state.NodeDeps{Name: name, DB: db, Log: log, Layout: n.layout, OnRecordWritten: func() {}},
		Secondary: &replication.SecondaryService{
			Runner: runner, Journal: journal, RAMDir: dir, NotifyPeer: func() {}, NotifyNode: func(string) {}, PartnerOf: members.PartnerOf, UnmountedMountPoint: func(string) string { return "" },
			LastSeen: func(string) time.Time { return time.Time{} }, UnreachableSince: func(string) time.Time { return time.Time{} },
		},
		Primary: &replication.PrimaryDeps{
			Runner: runner, DB: db, Journal: journal, Alarms: alarms, Peer: cluster.PeerLink{Members: members, RecordSyncer: exchange, LeaseDriver: core}, IsShuttingDown: never,
		},
	})
	exchange.OnGuestRecord, exchange.LocalInfo = guests.MergeRecord, func() cluster.NodeInfo { return cluster.NodeInfo{} }
	exchange.LocalState = func() (cluster.NodeAdminState, map[string][]records.DivergedDisks) {
		return cluster.NodeAdminState{Node: name}, nil
	}
	exchange.OnPeerState = func(s cluster.NodeAdminState, _ map[string][]records.DivergedDisks) { peer.SetAdminState(s) }
	planner.Guests, planner.Core, planner.Members, planner.RecordSyncer, planner.Journal, planner.Alarms = guests, core, members, exchange, journal, alarms
	n.GuestCommands = &GuestCommands{
		Node: name, StateDir: dir, RAMDir: dir, Host: machine, Memory: 4 * testHostMemory, CheckpointRAMBudget: host.NewCheckpointRAMBudget(0),
		Accel:         func(context.Context) host.AccelProbeResult { return host.AccelProbeResult{Accel: vm.AccelTCG} },
		Space:         &DiskSpaceTracker{Node: name, StateDir: dir, Guests: guests},
		DryRunChecker: vm.NewQEMUDryRunChecker(vm.QEMUCompatCheckEnv{}, vm.NewInstalledQEMU("")), // without a QEMU it accepts every spec
		DB:            db, Log: log, Journal: journal, Members: members, RecordSyncer: exchange, Peer: peer, Self: self, Core: core, Planner: planner, Guests: guests,
		NodeStatus: func() api.Node { return api.Node{Name: name} },
		PeerClient: func(node string) *api.Client { return api.NewRemoteClient(node, n.peer) },
	}
	n.cluster = &Cluster{
		Commands: n.GuestCommands,
		Node:     name, Log: log, Journal: journal, Alarms: alarms, Members: members, RecordSyncer: exchange, Peer: peer, Self: self, Core: core, Guests: guests,
		LockAdmission: n.LockAdmission, AdmissionState: n.AdmissionInput, NodeStatus: n.NodeStatus, PeerClient: n.PeerClient,
		Watchdog:        func(context.Context) string { return "" },
		ReloadLeaseCore: func() error { _, err := core.Load(name, self.Record().Boot, false); return err },
	}
	mustSucceed(t, n.cluster.ReloadLeaseCore())
	handlers := lease.Handlers{Guests: guests, Send: n.peer.receive, OnClusterChange: func(ha.ClusterConfig) {}, OnNotice: func(ha.Action) {}}
	t.Cleanup(task.Start(t.Context(), func(ctx context.Context) { core.Run(ctx, handlers) }))
	n.advanceLeaseClock(24 * time.Hour)
	t.Cleanup(task.Start(t.Context(), planner.Run))
	t.Cleanup(task.Start(t.Context(), guests.Run))
	return n
}

func (n *testNode) layout(id string) vm.Layout { return vm.NewLayout(n.dir, n.dir, n.dir, id) }

// advanceLeaseClock moves the lease core's clock forward. The core normally reads CLOCK_BOOTTIME,
// which synctest does not fake. However, the core ignores readings that go backwards, so once its
// clock is ahead of the real clock, only this function moves it.
func (n *testNode) advanceLeaseClock(d time.Duration) {
	n.t.Helper()
	mustSucceed(n.t, n.Core.WithLeaseStateMachine(n.t.Context(), func(core *ha.LeaseCore) {
		for _, action := range core.Step(core.Status().Now+ha.Time(d), ha.Tick{}) {
			switch action.(type) {
			case ha.Send, ha.Alarm, ha.DecisionExplanation, ha.RenewLease: // safe to drop; a Renew after a mere tick only repeats the current lease
			default:
				n.t.Errorf("the fixture dropped the lease core's action %#v", action)
			}
		}
	}))
}

// leaseStatus returns the status of the node's lease core.
func (n *testNode) leaseStatus() ha.LeaseCoreStatus {
	n.t.Helper()
	pairs, err := n.Core.Pairs(n.t.Context())
	mustSucceed(n.t, err)
	return pairs[0].LeaseCoreStatus
}

// pair creates a cluster with node b. Node b has no address, so every connection to it fails before
// it reaches the network.
func (n *testNode) pair() {
	n.t.Helper()
	mustSucceed(n.t, n.Members.CreateCluster("pair"))
	record, _ := n.Members.MembershipAndTLSIdentity()
	record.Members = []cluster.Member{{Name: "a"}, {Name: "b"}}
	mustSucceed(n.t, n.DB.Update(func(tx *store.Tx) error {
		_, err := cluster.MembershipTable.Put(tx, store.SingletonKey, record)
		return err
	}))
	mustSucceed(n.t, n.Members.Load())
	core, err := ha.NewLeaseCore(ha.LeaseCoreSetup{Self: "b", AgentStartCount: 1, Timing: ha.DefaultLeaseTiming(), Cluster: ha.ClusterConfig{Nodes: [2]ha.NodeID{"a", "b"}, Mode: ha.ModeNone}})
	mustSucceed(n.t, err)
	n.peer.setCore(core)
	mustSucceed(n.t, n.cluster.configureMembers(n.t.Context()))
	n.syncFromPeer(cluster.SyncMessage{Node: currentPeerInfo()})
}

// currentPeerInfo is what a peer of this release advertises.
func currentPeerInfo() cluster.NodeInfo {
	return cluster.NodeInfo{
		CPUs: 4, Memory: int64(testHostMemory), FreeDiskBytes: 1 << 40, GrowsReplicas: true, BuffersOutput: true, SpecFields: vm.SpecFieldsSinceRelease,
	}
}

// syncFromPeer merges a message from the peer and waits until the node has acted on it.
func (n *testNode) syncFromPeer(message cluster.SyncMessage) {
	n.t.Helper()
	message.State.Node = "b"
	mustSucceed(n.t, n.RecordSyncer.MergeFromPeer("b", message))
	synctest.Wait()
}

// losePeer makes the peer unreachable.
func (n *testNode) losePeer() {
	n.t.Helper()
	synctest.Wait()
	n.peer.setCore(nil)
	synctest.Wait()
	n.advanceLeaseClock(time.Minute)
}

// addPeerGuest adds a guest that runs on the peer, and returns its UUID.
func (n *testNode) addPeerGuest(spec vm.Spec) string {
	n.t.Helper()
	spec = spec.WithDefaults(n.Host)
	n.syncFromPeer(cluster.SyncMessage{Node: currentPeerInfo(), Guests: map[string]records.Guest{spec.UUID: {Spec: spec, Epoch: 1, Version: 1, Run: true}}})
	n.peer.step(ha.AddGuest{Record: ha.GuestRecord{Guest: ha.GuestID(spec.UUID), Level: ha.ProtectionLevel(spec.Protection.Level), Run: true}})
	synctest.Wait()
	return spec.UUID
}

// guestSpec returns the spec of a small guest without disks.
func guestSpec(name, level string) vm.Spec {
	return vm.Spec{Name: name, Memory: 64 * vm.MiB, GuestAgent: new(false), Protection: vm.Protection{Level: level}}
}

func largeGuestSpec(name, level string) vm.Spec {
	spec := guestSpec(name, level)
	spec.Memory = largeGuestMemory
	return spec
}

// mustCreate creates a guest and returns its UUID.
func (n *testNode) mustCreate(spec vm.Spec) string {
	n.t.Helper()
	v, err := n.Create(n.t.Context(), spec, false)
	mustSucceed(n.t, err)
	synctest.Wait()
	return v.UUID
}

// mustRun creates and starts a guest, and returns its UUID.
func (n *testNode) mustRun(spec vm.Spec) string {
	n.t.Helper()
	id := n.mustCreate(spec)
	mustSucceed(n.t, n.do(spec.Name, api.Start))
	if v := n.show(spec.Name); v.State != string(vm.StateRunning) {
		n.t.Fatalf("%s is %s after its start: %s", v.Name, v.State, v.Reason)
	}
	return id
}

func (n *testNode) do(name string, verb api.LifecycleOperation) error {
	_, err := n.Act(n.t.Context(), name, verb, api.LifecycleOptions{})
	return err
}

// show describes a guest as `vm show` does.
func (n *testNode) show(name string) api.VM {
	n.t.Helper()
	synctest.Wait()
	g, err := n.Guests.Lookup(name)
	mustSucceed(n.t, err)
	return n.view(n.t.Context(), g)
}

// logged returns the messages of the logged events of one kind.
func (n *testNode) logged(kind string) (messages []string) {
	n.t.Helper()
	n.Journal.Flush()
	list, err := n.Journal.EventsAfter(0)
	mustSucceed(n.t, err)
	for _, event := range list {
		if event.Kind == kind {
			messages = append(messages, event.Message)
		}
	}
	return messages
}

// writeScript creates a shell script in the node's directory and returns its path.
func (n *testNode) writeScript(name, body string) string {
	n.t.Helper()
	// A concurrently forked child would hold the file open for writing, and exec would fail.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	path := filepath.Join(n.dir, name)
	mustSucceed(n.t, os.WriteFile(path, []byte("#!/bin/sh\n"+body), 0o700))
	return path
}

// fakePeer is node b. Its lease core is real, but its clock never advances, so it only answers
// messages. Its API gives canned replies.
type fakePeer struct {
	deliver func(ha.Message)

	mu      sync.Mutex
	core    *ha.LeaseCore  // nil while the peer is unreachable
	replies map[string]any // by URL path; any other request fails
}

func (p *fakePeer) setCore(core *ha.LeaseCore) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.core = core
}

func (p *fakePeer) receive(_, to ha.NodeID, m ha.Message) {
	if to == "b" {
		p.step(ha.Received{Message: m})
	}
}

func (p *fakePeer) step(event ha.Event) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.core == nil {
		return
	}
	for _, action := range p.core.Step(1, event) {
		if send, ok := action.(ha.Send); ok && send.To == "a" {
			p.deliver(send.Message)
		}
	}
}

// status returns what the peer knows about the cluster and about one guest.
func (p *fakePeer) status(id string) (ha.ClusterConfig, ha.GuestRecord) {
	p.mu.Lock()
	defer p.mu.Unlock()
	status := p.core.StatusForGuest(ha.GuestID(id))
	if len(status.Guests) == 0 {
		return status.Cluster, ha.GuestRecord{}
	}
	return status.Cluster, status.Guests[0].GuestRecord
}

func (p *fakePeer) setReply(path string, reply any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.replies[path] = reply
}

func (p *fakePeer) RoundTrip(r *http.Request) (*http.Response, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	reply, ok := p.replies[r.URL.Path]
	if !ok {
		return nil, errors.New("no reply from b")
	}
	body, err := json.Marshal(reply)
	return &http.Response{StatusCode: http.StatusOK, Header: http.Header{}, Body: io.NopCloser(bytes.NewReader(body)), Request: r}, err
}

// listenLoopback opens a port for serveOn. Both functions must be called outside a synctest bubble,
// because a goroutine that waits for a connection would stop the bubble's clock.
func listenLoopback(t *testing.T) net.Listener {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	mustSucceed(t, err)
	return listener
}

func serveOn(t *testing.T, listener net.Listener, gate transport.ConnAuthorizer, purpose string, handler transport.ConnHandler) {
	server := &transport.Server{Self: "server", Authorizer: gate, Handlers: map[string]transport.ConnHandler{purpose: handler}, Log: slog.New(slog.DiscardHandler)}
	t.Cleanup(task.Start(t.Context(), func(ctx context.Context) { _ = server.Serve(ctx, listener) }))
}

func mustSucceed(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// wantRefusal checks an error's code, which determines the exit code, and a part of its message or
// hint.
func wantRefusal(t *testing.T, err error, code api.Code, says string) {
	t.Helper()
	got := api.AsError(cmp.Or(err, errors.New("no error")))
	if err == nil || got.Code != code || !strings.Contains(got.Message+" "+got.Hint, says) {
		t.Errorf("got %s: %s (hint %q), want %s with %q", got.Code, got.Message, got.Hint, code, says)
	}
}

// errorOf discards the result of a command.
func errorOf[T any](_ T, err error) error { return err }
