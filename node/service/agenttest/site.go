package agenttest

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/api"
	"vmctl/node/registry/etcdtest"
	"vmctl/node/transport"
	"vmctl/store/bubbletest"
	"vmctl/store/needtest"
	"vmctl/vm/vmtest"
)

// Site is a network of hosts.
type Site struct {
	T       *testing.T
	Agents  []*Agent
	A, B, C *Agent // the first three, or nil
	Second  *Agent // the host of AddSecondSite, which is not among Agents
	QEMU    vmtest.Site

	isDriven  bool
	afterlife time.Duration // passes at the end of a test
	dir       string
	chains    sync.Map // parsed certificates by their encoding
	etcd      etcdtest.Site

	mu       sync.Mutex // guards the following, and all machines, processes and connections
	machines map[string]*machine
	network  network
	decide   func(Step) *Fault
	refused  []string // purposes
	stalled  []string // purposes
	log      []byte
}

// WitnessHost is the name of the witness's host.
const WitnessHost = "w"

// WithSite runs test in a synctest bubble with a cluster of two hosts and a witness, or of more hosts and etcd.
func WithSite(t *testing.T, hosts int, test func(*testing.T, *Site)) {
	t.Helper()
	WithSiteWithoutWitness(t, hosts, func(t *testing.T, s *Site) {
		if hosts == 2 {
			w := s.StartWitness(WitnessHost)
			_, err := s.A.Client.AddWitness(t.Context(), w.Addr, w.Token())
			s.Must(err)
		}
		test(t, s)
	})
}

// WithSiteWithoutWitness is like WithSite, but a pair has no automatic failover.
func WithSiteWithoutWitness(t *testing.T, hosts int, test func(*testing.T, *Site)) {
	t.Helper()
	inBubble(t, NewSite, func(t *testing.T, s *Site) {
		s.formCluster(hosts)
		test(t, s)
	})
}

func inBubble(t *testing.T, newSite func(*testing.T) *Site, test func(*testing.T, *Site)) {
	t.Helper()
	bubbletest.Test(t, func(t *testing.T) {
		s := newSite(t)
		s.afterlife = maxAfterlife
		test(t, s)
	})
}

// maxAfterlife is how long the handler of a request may outlive its agent, which does not wait for it.
const maxAfterlife = time.Hour

// NewSite returns a site without hosts. When the test ends, all hosts lose power, and a guest that has run twice fails the test.
func NewSite(t *testing.T) *Site {
	t.Helper()
	needtest.SharedMemory(t)
	if programs == nil {
		t.Fatal(`the test needs the production wiring: import _ "vmctl/node/nodetest" in an external test package`)
	}

	dir, err := os.MkdirTemp("/dev/shm", "vmctl-") // fsync is free, and guest memory needs a tmpfs
	if err != nil {
		t.Fatal(err)
	}

	s := &Site{T: t, dir: dir, machines: map[string]*machine{}, network: newNetwork()}
	s.etcd.IsConnected = s.isConnected
	t.Cleanup(s.close)
	s.Must(os.WriteFile(s.qemuPath(), nil, 0o600))
	return s
}

// NewDrivenSite is like NewSite for a test that calls the services' loops itself, such as the recovery of operations.
func NewDrivenSite(t *testing.T) *Site {
	t.Helper()
	s := NewSite(t)
	s.isDriven = true
	return s
}

// qemuPath is a file that cannot be executed. Agents identify their QEMU by its content.
func (s *Site) qemuPath() string { return filepath.Join(s.dir, "qemu") }

func (s *Site) close() {
	s.mu.Lock()
	s.decide = nil
	for _, m := range s.machines {
		m.kill(true)
	}
	s.mu.Unlock()

	for _, m := range s.machines {
		if m.process != nil {
			<-m.process.done
		}
		machinesByStateDir.Delete(m.stateDir())
	}
	time.Sleep(s.afterlife)
	for host := range s.machines {
		if agent := s.Agent(host); agent != nil {
			agent.Client.Close()
		}
	}
	_ = os.RemoveAll(s.dir)

	for _, problem := range s.QEMU.Problems() {
		s.T.Error(problem)
	}
	if s.T.Failed() {
		s.T.Logf("the hosts' log:\n%s", s.Log())
	}
}

func (s *Site) addMachine(name string) *machine {
	s.mu.Lock()
	defer s.mu.Unlock()
	m := &machine{site: s, name: name, dir: filepath.Join(s.dir, name), qemu: s.QEMU.NewHost(name)}
	s.machines[name] = m
	machinesByStateDir.Store(m.stateDir(), m)
	return m
}

func (s *Site) isConnected(from, to string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.network.isConnected(s.machines[from], s.machines[to])
}

// Agent returns the agent of a host, or nil.
func (s *Site) Agent(host string) *Agent {
	if host == SecondSite {
		return s.Second
	}
	i := slices.IndexFunc(s.Agents, func(a *Agent) bool { return a.machine.name == host })
	if i < 0 {
		return nil
	}
	return s.Agents[i]
}

// formCluster starts the hosts a, b and so on, and joins them.
func (s *Site) formCluster(hosts int) {
	s.T.Helper()
	s.A = s.AddHost("a")
	_, err := s.A.Client.Init(s.T.Context(), "site")
	s.Must(err)

	s.B = s.AddHost("b")
	s.Must(s.B.Join(s.A))
	if hosts == 2 {
		return
	}

	_, err = s.A.Client.Grow(s.T.Context(), api.GrowOptions{})
	s.Must(err)
	for i := 2; i < hosts; i++ {
		s.Must(s.AddHost(string(rune('a' + i))).Join(s.A))
	}
	s.C = s.Agents[2]
}

// Witness is a running witness.
type Witness struct {
	Addr     string
	site     *Site
	stateDir string
}

// Token returns the witness's token, which changes with each enrolment.
func (w Witness) Token() string {
	w.site.T.Helper()
	token, err := programs.WitnessToken(w.stateDir)
	w.site.Must(err)
	return token
}

func (m *machine) witnessAddr() string { return net.JoinHostPort(m.name, transport.WitnessPort) }

// StartWitness starts a witness that no cluster uses yet, on a new host.
func (s *Site) StartWitness(host string) Witness {
	s.T.Helper()
	m := s.addMachine(host)
	s.Start(host)
	return Witness{Addr: m.witnessAddr(), site: s, stateDir: m.stateDir()}
}

// Start starts the agents of hosts, or the witness, after a fault. It kills those that still run.
func (s *Site) Start(hosts ...string) {
	s.T.Helper()
	for _, host := range hosts {
		s.Note("start %s", host)
		if s.Agent(host) == nil {
			s.Must(s.machines[host].start(runWitness))
		} else {
			s.Must(s.machines[host].start(s.Agent(host).run))
		}
	}
}

func runWitness(ctx context.Context, p *process, ready func()) error {
	m := p.machine
	env := WitnessEnvironment{Name: m.name, StateDir: m.stateDir(), Listen: m.witnessAddr(), Log: p.log, Boot: m.boot, Network: sockets{process: p}}
	return programs.RunWitness(ctx, env, ready)
}

// Await polls condition at growing intervals until it returns nil, and returns its last error after the timeout.
func (s *Site) Await(timeout time.Duration, condition func() error) error {
	deadline := time.Now().Add(timeout)
	for interval := 50 * time.Millisecond; ; interval = min(2*interval, 2*time.Second) {
		synctest.Wait()
		err := condition()
		if err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(interval)
	}
}

// WantExecution checks where a guest executes. The zero value means nowhere.
func (s *Site) WantExecution(id string, want vmtest.Execution) {
	s.T.Helper()
	synctest.Wait()
	got, _ := s.QEMU.Execution(id)
	if got != want {
		s.T.Errorf("the guest executes as %+v, want %+v", got, want)
	}
}

// Must ends the test if err is not nil.
func (s *Site) Must(err error) {
	s.T.Helper()
	if err != nil {
		s.T.Fatal(err)
	}
}

// Note adds a line to the log, which a failed test prints.
func (s *Site) Note(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note(format, args...)
}

func (s *Site) note(format string, args ...any) {
	s.log = fmt.Appendf(s.log, "*: %s %s\n", time.Now().Format("15:04:05.000"), fmt.Sprintf(format, args...))
}

// Log returns what the hosts have logged.
func (s *Site) Log() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return string(s.log)
}
