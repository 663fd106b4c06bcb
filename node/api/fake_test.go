package api

import (
	"context"
	"fmt"
	"io"
	"iter"
	"net"
	"net/http"
	"path/filepath"
	"sync"
	"testing"

	"vmctl/vm/specs"
)

// fakeBackend records the calls that it receives and returns preset results. A call that it lacks panics.
type fakeBackend struct {
	GuestCreator
	GuestEditor
	PendingChangeManager
	PowerController
	DiskEditor
	DivergedDiskManager
	ClusterManager
	MaintenanceManager
	StatusReporter

	mu    sync.Mutex
	calls []string

	vm      VM
	err     error
	route   func(name string) (http.RoundTripper, error)
	console func() (io.ReadWriteCloser, error)
	log     string
	events  []Event
	failAt  int           // 1-based index of the event that is replaced by an error
	ended   chan struct{} // closed when a followed event stream ends
	block   chan struct{} // if not nil, Act blocks on this channel

	verifier *fakeVerifier
	migrator *fakeMigrator
}

func (f *fakeBackend) record(format string, args ...any) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.calls = append(f.calls, fmt.Sprintf(format, args...))
}

func (f *fakeBackend) recorded() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return append([]string(nil), f.calls...)
}

func (f *fakeBackend) Create(_ context.Context, spec specs.Spec, force bool) (VM, error) {
	f.record("create %s %v%s", spec.Name, spec.Memory, forceSuffix(force))
	return f.vm, f.err
}

func (f *fakeBackend) Change(_ context.Context, name string, change []byte, force bool) (VM, error) {
	f.record("change %s %s%s", name, change, forceSuffix(force))
	return f.vm, f.err
}

// forceSuffix returns the suffix with which a forced call is recorded.
func forceSuffix(force bool) string {
	if force {
		return " by force"
	}
	return ""
}

func (f *fakeBackend) List(context.Context) ([]VM, error) { f.record("list"); return []VM{f.vm}, f.err }

func (f *fakeBackend) Show(_ context.Context, name string) (VM, error) {
	f.record("show %s", name)
	return f.vm, f.err
}

func (f *fakeBackend) Remove(_ context.Context, name string, force bool) (GuestRemovalResult, error) {
	f.record("remove %s %t", name, force)
	return GuestRemovalResult{}, f.err
}

func (f *fakeBackend) RemoveKept(_ context.Context, name string, epoch uint64, localOnly bool) error {
	f.record("remove kept %s %d %t", name, epoch, localOnly)
	return f.err
}

func (f *fakeBackend) Act(ctx context.Context, name string, verb LifecycleOperation, option LifecycleOptions) (VM, error) {
	f.record("%s %s %s%s", verb, name, option.Bound, forceSuffix(option.Force))
	if f.block != nil {
		select {
		case <-f.block:
		case <-ctx.Done():
			return VM{}, ctx.Err()
		}
	}
	return f.vm, f.err
}

func (f *fakeBackend) ResizeDisk(_ context.Context, name, disk, size string, force bool) (VM, error) {
	f.record("resize %s %s %s%s", name, disk, size, forceSuffix(force))
	return f.vm, f.err
}

func (f *fakeBackend) Console(_ context.Context, name string, _ bool) (io.ReadWriteCloser, error) {
	f.record("console %s", name)
	if f.err != nil {
		return nil, f.err
	}
	return f.console()
}

func (f *fakeBackend) SerialLog(_ context.Context, name string) (string, error) {
	f.record("log %s", name)
	return f.log, f.err
}

func (f *fakeBackend) PromoteWithHostsOff(_ context.Context, name string, off bool, _ []string) (VM, error) {
	f.record("promote %s %t", name, off)
	return f.vm, f.err
}

func (f *fakeBackend) Init(_ context.Context, name string) (Cluster, error) {
	f.record("init %s", name)
	return Cluster{Name: name}, f.err
}

func (f *fakeBackend) NewToken(context.Context) (JoinToken, error) {
	f.record("token")
	return JoinToken{Token: "vmctl-x"}, f.err
}

func (f *fakeBackend) Join(_ context.Context, addr, token string, _ bool) (Cluster, error) {
	f.record("join %s %s", addr, token)
	return Cluster{Name: "shop"}, f.err
}

func (f *fakeBackend) Leave(context.Context) error { f.record("leave"); return f.err }

func (f *fakeBackend) LeaveWarnings() ([]string, error) { return nil, nil }

func (f *fakeBackend) Cluster(context.Context) (Cluster, error) {
	f.record("cluster")
	return Cluster{Name: "shop"}, f.err
}

func (f *fakeBackend) AddWitness(_ context.Context, addr, token string) (Witness, error) {
	f.record("witness %s %s", addr, token)
	return Witness{Name: "w"}, f.err
}

func (f *fakeBackend) RemoveWitness(context.Context) error { f.record("no witness"); return f.err }

func (f *fakeBackend) SetMode(_ context.Context, change ModeChange) (Cluster, error) {
	f.record("mode %s %s %g", change.Mode, change.Bias, change.DelaySeconds)
	return Cluster{Mode: change.Mode}, f.err
}

func (f *fakeBackend) SetLease(_ context.Context, change LeaseChange) (Cluster, error) {
	f.record("lease %g", change.Seconds)
	return Cluster{LeaseSeconds: change.Seconds}, f.err
}

func (f *fakeBackend) CheckFence(context.Context) (FenceCheck, error) {
	f.record("fence check")
	return FenceCheck{Power: "on"}, f.err
}

func (f *fakeBackend) Maintenance(_ context.Context, on bool) (MaintenanceResult, error) {
	f.record("maintenance %t", on)
	return MaintenanceResult{On: on}, f.err
}

func (f *fakeBackend) DrainProgress(context.Context) (DrainProgress, error) {
	f.record("emptying")
	return DrainProgress{Guests: 1}, f.err
}

func (f *fakeBackend) Shutdown(context.Context) (NodeShutdownResult, error) {
	f.record("shutdown")
	return NodeShutdownResult{Node: "a"}, f.err
}

func (f *fakeBackend) NotifyTest(context.Context) ([]NotifyTest, error) {
	f.record("notify test")
	return []NotifyTest{{Target: "syslog", OK: true}}, f.err
}

func (f *fakeBackend) Overview(context.Context) (Status, error) {
	f.record("status")
	return Status{Summary: "fine"}, f.err
}

func (f *fakeBackend) HA(context.Context) (HAStatus, error) {
	f.record("ha")
	return HAStatus{Node: "a"}, f.err
}

func (f *fakeBackend) Why(_ context.Context, name string) (FailoverExplanation, error) {
	f.record("why %s", name)
	return FailoverExplanation{VM: name}, f.err
}

func (f *fakeBackend) Events(ctx context.Context, filter EventFilter) iter.Seq2[Event, error] {
	f.record("events %q %t %t", filter.VM, filter.Follow, filter.Since.IsZero())
	return func(yield func(Event, error) bool) {
		for i, event := range f.events {
			var err error
			if i+1 == f.failAt {
				err = f.err
			}
			if !yield(event, err) {
				return
			}
		}
		if filter.Follow {
			<-ctx.Done()
			close(f.ended)
		}
	}
}

func (f *fakeBackend) Route(name string) (http.RoundTripper, error) {
	if f.route == nil {
		return nil, nil
	}
	return f.route(name)
}

func (*fakeBackend) GuestName(nameOrUUID string) string { return nameOrUUID }

func (*fakeBackend) PeerNames() []string { return nil }

func (*fakeBackend) RouteToNode(name string) (http.RoundTripper, error) {
	return nil, Errorf(NotFound, "no node is named %q", name)
}

func (*fakeBackend) FindTakeover(context.Context, string) (owner, replicaNode string) { return "", "" }

func (*fakeBackend) TakeOverForCommand(context.Context, string) (bool, error) { return false, nil }

func (*fakeBackend) StoredJobs(bool) []Job { return nil }

func (*fakeBackend) AbandonJob(string) (bool, error) { return false, nil }

// backend returns a Backend whose services are f.
func (f *fakeBackend) backend() *Backend {
	b := panickingBackend()
	b.Router, b.Viewer, b.Creator, b.Editor, b.Pending, b.Power, b.Disks, b.Diverged = f, f, f, f, f, f, f, f
	b.Membership, b.Tiebreaker, b.Drainer, b.Status = f, f, f, f
	b.RemoveGuest, b.Migrate, b.MoveDisk, b.VerifyReplica = f.Remove, f.Migrate, f.MoveDisk, f.verifier.Verify
	b.DescribeCluster, b.TestNotifications = f.Cluster, f.NotifyTest
	b.WithPeerListener = func(_ string, enter func() error) error { return enter() }
	return b
}

// serve serves the API of f on a new unix socket and returns the socket's path.
func serve(t *testing.T, f *fakeBackend) string {
	t.Helper()
	socket := filepath.Join(t.TempDir(), "s")
	serveAt(t, f, socket)
	return socket
}

func serveAt(t *testing.T, f *fakeBackend, socket string) (stop func()) {
	t.Helper()
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	server := &http.Server{Handler: f.backend().Handler(), BaseContext: func(net.Listener) context.Context { return ctx }}
	done := make(chan struct{})
	go func() { defer close(done); _ = server.Serve(listener) }()
	stop = sync.OnceFunc(func() { cancel(); server.Close(); <-done })
	t.Cleanup(stop)
	return stop
}

func newTestClient(t *testing.T, socket string) *Client {
	c := NewClient(socket)
	t.Cleanup(c.Close)
	return c
}

// socketTransport returns a transport to the API at socket. It stands in for the connection between
// two agents.
func socketTransport(socket string) *http.Transport {
	return &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		var d net.Dialer
		return d.DialContext(ctx, "unix", socket)
	}}
}
