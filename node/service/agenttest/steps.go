package agenttest

import (
	"fmt"
	"net"
	"path"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"

	"vmctl/ha/wire"
	"vmctl/node/history"
	"vmctl/snapshot/repository"
	"vmctl/store"
)

// Step is a moment at which a host's stored state changes, or at which another host can learn something.
type Step struct {
	Host string
	Kind StepKind
	// Subject is the function that commits, or the message and its receiver.
	Subject string
}

// StepKind says what a host is about to do, or has just done.
type StepKind string

// A commit is one to the host's database, or to etcd.
const (
	BeforeCommit StepKind = "commit"
	AfterCommit  StepKind = "committed"
	BeforeSend   StepKind = "send"
)

func (s Step) String() string { return fmt.Sprintf("%s:%s:%s", s.Host, s.Kind, s.Subject) }

// Fault is what can happen to hosts.
type Fault struct {
	Kind  FaultKind
	Hosts []string
}

// FaultKind says how a host fails.
type FaultKind string

// Start ends the first two, and Heal the third.
const (
	PowerCut  FaultKind = "cut"
	AgentKill FaultKind = "kill"
	Isolation FaultKind = "isolate" // all links of the host are cut
)

// OnStep makes the hosts call decide at each step, one at a time, until it is replaced. The fault that decide returns happens at
// that instant. decide must not block, or call the site.
func (s *Site) OnStep(decide func(Step) *Fault) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.decide = decide
}

// Inject makes a fault happen now.
func (s *Site) Inject(kind FaultKind, hosts ...string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.inject(Fault{kind, hosts})
}

func (s *Site) inject(fault Fault) {
	s.note("fault: %s %v", fault.Kind, fault.Hosts)
	for _, name := range fault.Hosts {
		victim := s.machines[name]
		if fault.Kind != Isolation {
			victim.kill(fault.Kind == PowerCut)
			continue
		}

		for _, other := range s.machines {
			s.network.cutLinks[[2]*machine{victim, other}] = other != victim
			s.network.cutLinks[[2]*machine{other, victim}] = other != victim
		}
	}
}

// CutLink drops all packets between two hosts.
func (s *Site) CutLink(a, b string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("fault: no link between %s and %s", a, b)
	s.network.cutLinks[[2]*machine{s.machines[a], s.machines[b]}] = true
	s.network.cutLinks[[2]*machine{s.machines[b], s.machines[a]}] = true
}

// Refuse makes all new connections for a purpose fail.
func (s *Site) Refuse(purpose string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("fault: no connections for %s", purpose)
	s.refused = append(s.refused, purpose)
}

// Stall makes all new connections for a purpose lose what follows their handshake.
func (s *Site) Stall(purpose string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("fault: connections for %s stall", purpose)
	s.stalled = append(s.stalled, purpose)
}

// onSend applies Refuse and Stall to a connection.
func (s *Site) onSend(c *conn, message any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	hello, isHello := message.(wire.Hello)
	switch {
	case !isHello:
		c.isStalled = c.willStall
	case slices.Contains(s.refused, hello.Purpose):
		c.close()
	default:
		c.willStall = slices.Contains(s.stalled, hello.Purpose)
	}
}

// Heal ends CutLink, Isolation, Refuse and Stall.
func (s *Site) Heal() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("all links work")
	clear(s.network.cutLinks)
	s.refused = nil
	s.stalled = nil
	s.network.onRepair()
}

// pass reports whether a process is alive after a step. It calls subject only if a test watches the steps, and skips a step
// without one.
func (p *process) pass(kind StepKind, subject func() string) error {
	s := p.site
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.decide != nil && !p.isDead {
		step := Step{p.machine.name, kind, subject()}
		if step.Subject != "" {
			s.decideAt(step)
		}
	}

	if p.isDead {
		return errDead
	}
	return nil
}

func (s *Site) decideAt(step Step) {
	fault := s.decide(step)
	if fault != nil {
		s.note("at %v", step)
		s.inject(*fault)
	}
}

func (p *process) interceptCommit(subject func() string, commit func() error) error {
	subject = sync.OnceValue(subject)
	err := p.pass(BeforeCommit, subject)
	if err != nil {
		return err
	}

	err = commit()
	if err != nil {
		return err
	}
	return p.pass(AfterCommit, subject)
}

// machinesByStateDir has the machines of all sites.
var machinesByStateDir sync.Map

func init() {
	store.InterceptCommit = interceptCommit
	wire.BeforeSend = interceptSend
	repository.UseCheapKDF()
}

func interceptCommit(path string, commit func() error) error {
	found, isSimulated := machinesByStateDir.Load(filepath.Dir(path))
	if !isSimulated {
		return commit()
	}

	m := found.(*machine)
	m.site.mu.Lock()
	p := m.process
	m.site.mu.Unlock()
	return p.interceptCommit(func() string {
		if filepath.Base(path) == history.FileName { // no operation depends on it
			return ""
		}
		return callerOutside("vmctl/store.")
	}, commit)
}

func interceptSend(c net.Conn, message any) {
	from, isSimulated := c.LocalAddr().(address)
	if !isSimulated {
		return
	}

	from.process.site.onSend(c.(secureConn).Conn.(*conn), message)

	_ = from.process.pass(BeforeSend, func() string { // the write fails as well
		name := messageName(message)
		if name == "" {
			return ""
		}
		return name + "@" + c.RemoteAddr().(address).process.machine.name
	})
}

var (
	httpRequest = regexp.MustCompile(`^([A-Z]+) (/[^ ?]*)\S* HTTP/1`)
	uuidPattern = regexp.MustCompile(`[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}`)
)

// maxRepeatSize is the size of a frame in which a third vote only repeats its previous answer.
const maxRepeatSize = 16

// messageName returns "" for a message that tells nothing new.
func messageName(message any) string {
	switch m := message.(type) {
	case nil, uint64, wire.Hello, wire.HelloReply: // pings, unchanged heartbeats and handshakes
		return ""
	case []byte:
		request := httpRequest.FindSubmatch(m)
		switch {
		case request != nil:
			return string(request[1]) + uuidPattern.ReplaceAllString(string(request[2]), "_")
		case strings.HasPrefix(string(m), "HTTP/1"):
			return "reply"
		case len(m) <= maxRepeatSize:
			return ""
		}
		return callerOutside("vmctl/ha/wire.")
	}

	name := strings.TrimPrefix(strings.ReplaceAll(fmt.Sprintf("%T", message), " ", ""), "*")
	if strings.HasPrefix(name, "recorder.") { // no operation depends on the history
		return ""
	}
	return name
}

var functionNoise = regexp.MustCompile(`[(*)]|\[.*\]|\.func\d+.*|-range\d+.*`)

// callerOutside names the innermost function of the product on the stack that lacks the prefix.
func callerOutside(prefix string) string {
	var stack [32]uintptr
	frames := runtime.CallersFrames(stack[:runtime.Callers(2, stack[:])])
	for {
		frame, hasMore := frames.Next()
		name := frame.Function
		isSimulation := strings.Contains(name, "/agenttest.") || strings.Contains(name, "/etcdtest.")
		if strings.HasPrefix(name, "vmctl/") && !strings.HasPrefix(name, prefix) && !isSimulation {
			return path.Base(functionNoise.ReplaceAllString(name, ""))
		}
		if !hasMore {
			return ""
		}
	}
}
