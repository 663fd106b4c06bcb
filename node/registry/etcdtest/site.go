package etcdtest

import (
	"crypto/tls"
	"net/url"
	"os"
	"slices"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"vmctl/node/registry"
)

// Site holds the etcd clusters of all hosts.
type Site struct {
	// IsConnected reports whether packets pass between two hosts, which have the names in the members' URLs.
	IsConnected func(from, to string) bool

	mu       sync.Mutex // guards all clusters, members and clients
	clusters map[string]*cluster
}

type cluster struct {
	keys    keySpace
	members []*member
	leader  *member
	lastID  uint64
}

type member struct {
	id        uint64
	peerURL   string
	isLearner bool
	hasData   bool
	process   *process // the latest one, or nil
}

func (m *member) host() string { return hostOf(m.peerURL) }

func hostOf(address string) string {
	parsed, err := url.Parse(address)
	if err != nil {
		return ""
	}
	return parsed.Hostname()
}

func (m *member) isRunning() bool { return m.process != nil && m.process.isRunning() }

func (c *cluster) add(peerURL string, isLearner bool) *member {
	c.lastID++
	m := &member{id: c.lastID, peerURL: peerURL, isLearner: isLearner}
	c.members = append(c.members, m)
	return m
}

func (c *cluster) find(matches func(*member) bool) *member {
	i := slices.IndexFunc(c.members, matches)
	if i < 0 {
		return nil
	}
	return c.members[i]
}

// hasQuorum reports whether a voting member reaches a majority.
func (s *Site) hasQuorum(c *cluster, m *member) bool {
	if m == nil || m.isLearner || !m.isRunning() {
		return false
	}

	voters, reached := 0, 0
	for _, other := range c.members {
		if other.isLearner {
			continue
		}
		voters++
		if other.isRunning() && s.IsConnected(m.host(), other.host()) {
			reached++
		}
	}
	return 2*reached > voters
}

// leaderOf keeps a leader for as long as it has a quorum. It returns nil if no member has.
func (s *Site) leaderOf(c *cluster) *member {
	if !s.hasQuorum(c, c.leader) {
		c.leader = c.find(func(m *member) bool { return s.hasQuorum(c, m) })
	}
	return c.leader
}

// Agent implements registry.Etcd for one agent process.
type Agent struct {
	Site *Site
	Host string
	// IsDead reports whether the agent has died, and its member with it.
	IsDead func() bool
	// InterceptWrite either returns the result of write, or an error without calling it.
	InterceptWrite func(write func() error) error
}

type process struct {
	agent     *Agent
	clientURL string
	exit      string // empty while it runs
}

func (p *process) isRunning() bool { return p.exit == "" && !p.agent.IsDead() }

func (p *process) Exit() (status string, hasExited bool) {
	p.agent.Site.mu.Lock()
	defer p.agent.Site.mu.Unlock()
	return p.exit, !p.isRunning()
}

func (p *process) Stop() {
	p.agent.Site.mu.Lock()
	defer p.agent.Site.mu.Unlock()
	p.exit = "stopped"
}

// StartMember starts a member, which exits at once if its cluster does not know it, or if it has lost its data.
func (a *Agent) StartMember(config registry.MemberConfig, _ string) (registry.Member, error) {
	s := a.Site
	s.mu.Lock()
	defer s.mu.Unlock()
	started := &process{agent: a, clientURL: config.ClientURL, exit: "not a member"}
	if a.IsDead() {
		return started, nil
	}

	if s.clusters == nil {
		s.clusters = map[string]*cluster{}
	}
	if config.Bootstrap {
		s.clusters[config.Token] = &cluster{keys: keySpace{revision: 1, values: map[string]*mvccpb.KeyValue{}}}
		s.clusters[config.Token].add(config.PeerURL, false)
	}
	c := s.clusters[config.Token]
	if c == nil {
		return started, nil
	}

	m := c.find(func(m *member) bool { return m.peerURL == config.PeerURL })
	_, err := os.Stat(config.DataDir)
	if m == nil || (m.hasData && err != nil) {
		return started, nil
	}

	started.exit = ""
	m.process = started
	m.hasData = true
	return started, os.MkdirAll(config.DataDir, 0o700)
}

// Connect returns a client, which ignores TLS.
func (a *Agent) Connect(endpoints []string, _ *tls.Config) (registry.Client, error) {
	c := &client{agent: a, endpoints: endpoints}
	c.KV = clientv3.NewKVFromKVClient(keyClient{client: c}, nil)
	return c, nil
}
