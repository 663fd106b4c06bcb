package registry

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
	"vmctl/vm/wait"
)

// ServerName is the name in the certificates of all etcd members. No node can have it.
const ServerName = "Etcd.vmctl"

// etcd's ports follow the node's port at these distances, which skip the default ports of the
// witness and the web console.
const (
	clientPortOffset = 4
	peerPortOffset   = 5
)

func clientURL(nodeAddr string) string { return urlAt(nodeAddr, clientPortOffset) }
func peerURL(nodeAddr string) string   { return urlAt(nodeAddr, peerPortOffset) }

func urlAt(nodeAddr string, offset int) string {
	host, port, _ := net.SplitHostPort(nodeAddr)
	number, _ := strconv.Atoi(port)
	return "https://" + net.JoinHostPort(host, strconv.Itoa(number+offset))
}

// MemberConfig configures the process of an etcd member.
type MemberConfig struct {
	Name, DataDir             string
	ClientURL, PeerURL        string
	ListenClient, ListenPeer  string
	InitialCluster, Token     string
	Bootstrap                 bool
	CAFile, CertFile, KeyFile string
	PinsFile                  string
}

// process is a running etcd member.
type process struct {
	Member
	dataDir string
	started time.Time

	identity  *transport.TLSIdentity // at its start
	pins      keyring.Pins           // in its file
	revokedAt time.Time              // when a host was first shut out after its start
}

func (p *process) hasExited() bool {
	_, hasExited := p.Exit()
	return hasExited
}

// memberConfig returns the configuration of this node's member, and whether the roster has one.
func (r *Registry) memberConfig(roster *records.Roster) (MemberConfig, bool) {
	if !roster.IsActive() {
		return MemberConfig{}, false
	}
	i := slices.IndexFunc(roster.Etcd, func(m records.EtcdMember) bool { return m.Node == r.Node })
	if i < 0 || roster.IsOfFormerHost(roster.Etcd[i]) {
		return MemberConfig{}, false
	}
	self, token := roster.Etcd[i], fmt.Sprintf("%d-%s", roster.Generation, roster.Seed)
	var cluster []string
	for _, m := range roster.Etcd {
		cluster = append(cluster, m.Node+"="+peerURL(m.Addr))
	}
	listen := listenAddr(self.Addr)
	return MemberConfig{
		Name: r.Node, DataDir: filepath.Join(r.Dir, fmt.Sprintf("data-%s-%d", token, self.Added)), InitialCluster: strings.Join(cluster, ","), Token: token,
		ClientURL: clientURL(self.Addr), PeerURL: peerURL(self.Addr), ListenClient: clientURL(listen), ListenPeer: peerURL(listen),
		CAFile: filepath.Join(r.Dir, "ca.crt"), CertFile: filepath.Join(r.Dir, "member.crt"), KeyFile: filepath.Join(r.Dir, "member.key"),
		PinsFile: r.pinsPath(),
	}, true
}

// listenAddr returns addr if its host is an address of this machine, and the wildcard address otherwise.
func listenAddr(addr string) string {
	host, port, _ := net.SplitHostPort(addr)
	if net.ParseIP(host) != nil {
		if probe, err := net.ListenPacket("udp", net.JoinHostPort(host, "0")); err == nil {
			probe.Close()
			return addr
		}
	}
	return net.JoinHostPort("0.0.0.0", port)
}

func (r *Registry) logPath() string { return filepath.Join(r.Dir, "etcd.log") }

// startMember starts the local member. The caller must hold r.memberMu.
func (r *Registry) startMember(config MemberConfig) error {
	id := r.Cluster.Identity()
	if id == nil {
		return errors.New("this node has left the cluster")
	}
	credentials, err := id.IssueServiceCredentials(ServerName)
	if err != nil {
		return err
	}
	err = errors.Join(os.MkdirAll(r.Dir, 0o700), os.WriteFile(config.CAFile, credentials.CA, 0o600),
		os.WriteFile(config.CertFile, credentials.Cert, 0o600), os.WriteFile(config.KeyFile, credentials.Key, 0o600), r.writePins(id.Pins))
	if err != nil {
		return err
	}
	member, err := r.Etcd.StartMember(config, r.logPath())
	if member != nil {
		r.member = &process{Member: member, dataDir: config.DataDir, started: time.Now(), identity: id, pins: id.Pins}
	}
	return err
}

func (r *Registry) stopMember() {
	if r.member != nil {
		r.member.Stop()
		r.member = nil
	}
}

const (
	restartDelay = 2 * time.Second
	maxLogSize   = 4 << 20
)

const (
	// stableUptime is how long a member must run to count as working, and how long it must keep exiting to count as failed.
	stableUptime = 20 * time.Second
	// failureMemory outlasts the time in which the leader removes a failed member and adds it again.
	failureMemory = 30 * time.Second
)

// memberFailure is a series of exits of the local member.
type memberFailure struct{ since, last time.Time }

// MemberProblem describes the local member if it keeps exiting, or returns "".
func (r *Registry) MemberProblem() string {
	if f := r.memberFailure.Load(); f != nil && f.last.Sub(f.since) > stableUptime && time.Since(f.last) < failureMemory {
		return "this node's etcd member keeps exiting; see " + r.logPath()
	}
	return ""
}

// superviseMember starts, restarts or stops the local member as the roster says, and deletes the
// data of former memberships.
func (r *Registry) superviseMember() {
	r.memberMu.Lock()
	defer r.memberMu.Unlock()
	if !r.Cluster.IsTrusted() { // a copy of a member would vote a second time
		r.stopMember()
		return
	}
	config, wanted := r.memberConfig(r.Cluster.Roster())
	if p := r.member; p != nil && p.dataDir == config.DataDir && !r.followKeys(p) {
		if info, err := os.Stat(r.logPath()); err == nil && info.Size() > maxLogSize {
			_ = os.Truncate(r.logPath(), 0)
		}
		if !p.hasExited() && time.Since(p.started) > stableUptime {
			r.memberFailure.Store(nil)
		}
		if !p.hasExited() || time.Since(p.started) < restartDelay {
			return
		}
		status, _ := p.Exit()
		r.Log.Warn("the etcd member has exited; restarting it", "status", status, "log", r.logPath())
		failure := memberFailure{since: time.Now(), last: time.Now()}
		if earlier := r.memberFailure.Load(); earlier != nil && time.Since(earlier.last) < failureMemory {
			failure.since = earlier.since
		}
		r.memberFailure.Store(&failure)
	}
	r.stopMember()
	dirs, _ := filepath.Glob(filepath.Join(r.Dir, "data-*"))
	for _, dir := range slices.DeleteFunc(dirs, func(dir string) bool { return dir == config.DataDir }) {
		if err := os.RemoveAll(dir); err != nil {
			r.Log.Warn("cannot delete the data of a former etcd member", "error", err)
		}
	}
	if wanted {
		if err := r.startMember(config); err != nil {
			r.Log.Warn("cannot start the etcd member", "error", err)
		}
	}
}

// bootstrapTimeout is how long a new etcd may take to accept its first write.
const bootstrapTimeout = 20 * time.Second

// Bootstrap stores the first roster of a generation, and has this node adopt it. Unless the roster
// names an external etcd, it first creates one on this node. If it fails, nothing has changed.
func (r *Registry) Bootstrap(ctx context.Context, roster *records.Roster) error {
	for i, m := range roster.Etcd {
		roster.Etcd[i].Installation = roster.Installations[m.Node]
	}
	err := r.bootstrap(ctx, roster)
	if err != nil {
		r.closeClient()
		r.superviseMember()
	}
	return err
}

func (r *Registry) bootstrap(ctx context.Context, roster *records.Roster) error {
	r.memberMu.Lock()
	defer r.memberMu.Unlock()
	r.closeClient() // an earlier attempt may have used the same generation with another etcd
	config, embedded := r.memberConfig(roster)
	deadline := time.Now()
	if config.Bootstrap = true; embedded {
		deadline = deadline.Add(bootstrapTimeout)
	}
	for isFirst := true; ; isFirst = false {
		if embedded && (isFirst || r.followKeys(r.member)) { // after a rotation, the member trusts only the former CA
			r.stopMember()
			if err := errors.Join(os.RemoveAll(config.DataDir), r.startMember(config)); err != nil {
				return fmt.Errorf("start etcd: %w", err)
			}
		}
		err := r.do(ctx, roster, func(ctx context.Context, s session) error {
			got, err := s.Get(ctx, s.rosterKey())
			if err != nil {
				return err
			}
			revision := int64(0)
			if len(got.Kvs) > 0 { // left by an interrupted attempt
				revision = got.Kvs[0].ModRevision
			}
			_, err = s.writeRoster(ctx, *roster, revision)
			return err
		})
		switch {
		case err == nil:
			r.setHealth(nil)
			return r.Adopt(context.WithoutCancel(ctx), roster)
		case embedded && r.member.hasExited():
			return model.Errorf(model.Failed, "start etcd: %s", lastLine(r.logPath())).
				WithHint("etcd needs the ports of %s and %s. Its log is %s.", config.ClientURL, config.PeerURL, r.logPath())
		case ctx.Err() != nil || time.Now().After(deadline):
			return model.Errorf(model.Unreachable, "%s", model.AsError(err).Message).WithHint("Nothing has changed. Check etcd's address and certificates.")
		}
		wait.Sleep(ctx, 100*time.Millisecond)
	}
}

func lastLine(path string) string {
	data, _ := os.ReadFile(path)
	text := strings.TrimSpace(string(data))
	return text[strings.LastIndexByte(text, '\n')+1:]
}

const (
	superviseInterval = 500 * time.Millisecond
	pollInterval      = 3 * time.Second
)

// Run supervises the local member, polls etcd and maintains its membership, until ctx is done. It
// does nothing while the node is not in a grown cluster.
func (r *Registry) Run(ctx context.Context) {
	r.setHealth(nil)
	r.superviseMember()
	r.Cluster.AwaitRoster(ctx)
	var tasks sync.WaitGroup
	tasks.Go(func() { task.Every(ctx, superviseInterval, r.superviseMember) })
	tasks.Go(func() {
		task.Every(ctx, pollInterval, func() {
			if r.Cluster.Roster().IsActive() {
				r.poll(ctx)
			} else if r.memberMu.TryLock() { // a bootstrap uses the client before the roster is active
				r.closeClient()
				r.setHealth(nil)
				r.memberMu.Unlock()
			}
		})
	})
	tasks.Go(func() { r.maintainMembers(ctx) })
	tasks.Wait()
	r.closeClient()
	r.memberMu.Lock()
	defer r.memberMu.Unlock()
	r.stopMember()
}
