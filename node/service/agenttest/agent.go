package agenttest

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events/eventstest"
	"vmctl/node/fence"
	"vmctl/node/service/components"
	"vmctl/node/transport"
	"vmctl/vm"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// Agent is a host of a site, with the agent that it has started last.
type Agent struct {
	components.Services
	T      *testing.T
	Site   *Site
	Client *api.Client // on the host itself
	Peer   *Agent      // the other node of WithPair

	// Config has the settings for the agent's next start.
	Config     Settings
	QEMU       *vmtest.Host
	Watchdog   Watchdog
	DeviceRoot string // stands in for / in the search for host devices
	// InstallFailure, unless it is empty, is what the package manager reports instead of installing.
	InstallFailure string

	machine *machine
	host    vm.Host

	// The site's lock guards these.
	missingPrerequisite error
	encrypted           []string
	unencrypted         string
	pretendedInfo       *cluster.NodeInfo
}

// testHostMemory is the memory that each node has for guests: enough for one guest of
// largeGuestMemory, but not for two.
const (
	testHostMemory   = 1024 * specs.MiB
	largeGuestMemory = 512 * specs.MiB
)

// WithNode runs test in a synctest bubble with node a, which is not in a cluster.
func WithNode(t *testing.T, test func(*testing.T, *Agent)) {
	t.Helper()
	inBubble(t, NewDrivenSite, func(t *testing.T, s *Site) { test(t, s.AddHost("a")) })
}

// New starts node a, which is not in a cluster, on a driven site of its own.
func New(t *testing.T) *Agent {
	t.Helper()
	return NewDrivenSite(t).AddHost("a")
}

// AddHost starts the agent of a new host, which is not in a cluster.
func (s *Site) AddHost(name string) *Agent {
	s.T.Helper()
	return s.AddHostNamed(name, name)
}

// AddHostNamed is like AddHost for a host that takes the name of another host's node.
func (s *Site) AddHostNamed(host, node string) *Agent {
	s.T.Helper()
	n := s.newAgent(host)
	n.Node = node
	n.Config.Name = node
	s.Agents = append(s.Agents, n)
	s.Start(host)
	return n
}

func (s *Site) newAgent(name string) *Agent {
	m := s.addMachine(name)
	n := &Agent{T: s.T, Site: s, QEMU: m.qemu, DeviceRoot: filepath.Join(s.dir, name+"-root"), machine: m}
	n.Node = name
	n.host = vm.Host{CPUs: 4, Memory: 4 * testHostMemory, QEMU: s.qemuPath(), QEMUImg: filepath.Join(s.dir, "qemu-img")}
	n.Config = Settings{
		Name: name, Version: "1.0.0", Listen: n.Addr(), GuestMemory: testHostMemory,
		StateDir: m.stateDir(), RuntimeDir: m.runtimeDir(), RAMDir: m.ramDir(),
	}

	user := sockets{process: &process{site: s, machine: m}, areLocal: true}
	n.Client = api.NewClientWithDialer(filepath.Join(m.runtimeDir(), "vmctl.sock"), user.Dial)
	return n
}

// ReplaceHost cuts a host's power for good, and starts a new one with its name and address.
func (s *Site) ReplaceHost(name string) *Agent {
	s.T.Helper()
	n := s.Agent(name)
	s.Inject(PowerCut, name)
	s.Must(n.machine.buryProcess())
	s.Must(os.RemoveAll(n.machine.dir))
	s.Start(name)
	return n
}

func (n *Agent) run(ctx context.Context, p *process, ready func()) error {
	env := Environment{agent: n, process: p, boot: p.machine.boot, settings: n.Config}
	return programs.RunAgent(ctx, env, func(started components.Services) {
		n.Services = started
		ready()
	})
}

// Addr returns the address at which the other nodes reach this one.
func (n *Agent) Addr() string { return net.JoinHostPort(n.machine.name, transport.NodePort) }

// Restart kills the agent, and starts another one.
func (n *Agent) Restart() {
	n.T.Helper()
	n.Site.Start(n.machine.name)
	synctest.Wait()
}

// Join makes the node join the cluster of a member.
func (n *Agent) Join(member *Agent) error {
	token, err := member.Client.NewToken(n.T.Context())
	if err != nil {
		return err
	}
	_, err = n.Client.Join(n.T.Context(), member.Addr(), token.Token)
	return err
}

// SetFenceDevice restarts the agent with a fence device, which may be nil.
func (n *Agent) SetFenceDevice(device *fence.Device) {
	n.T.Helper()
	n.Config.Fence = device
	n.Restart()
	time.Sleep(time.Second) // for the links to come back
}

// SetMissingPrerequisite sets the result of every check of a guest's prerequisites.
func (n *Agent) SetMissingPrerequisite(err error) {
	n.Site.mu.Lock()
	defer n.Site.mu.Unlock()
	n.missingPrerequisite = err
}

// SetEncrypted says below which paths the host's storage is encrypted.
func (n *Agent) SetEncrypted(prefixes ...string) {
	n.Site.mu.Lock()
	defer n.Site.mu.Unlock()
	n.encrypted = prefixes
}

// SetUnencrypted exempts what is below a path from SetEncrypted.
func (n *Agent) SetUnencrypted(prefix string) {
	n.Site.mu.Lock()
	defer n.Site.mu.Unlock()
	n.unencrypted = prefix
}

// ConfigureCluster changes the lease core's configuration without the checks of a command.
func (n *Agent) ConfigureCluster(change func(*ha.ClusterConfig)) {
	n.T.Helper()
	before := n.LeaseStatus().Cluster
	config := before
	change(&config)
	if config == before {
		return
	}
	config.Gen, config.By = config.Gen+1, ha.NodeID(n.Node)
	n.Must(n.Core.SubmitAndWait(n.T.Context(), func(id uint64) ha.Event { return ha.SetCluster{ID: id, Cluster: config} }))
}

// Layout returns the paths of a guest.
func (n *Agent) Layout(id string) vm.Layout {
	return vm.NewLayout(n.Config.StateDir, n.Config.RuntimeDir, n.Config.RAMDir, id)
}

// LeaseStatus returns the status of the node's lease core.
func (n *Agent) LeaseStatus() ha.LeaseCoreStatus {
	n.T.Helper()
	pairs, err := n.Core.Pairs(n.T.Context())
	n.Must(err)
	return pairs[0].LeaseCoreStatus
}

// LeaseRecord returns what the lease core of a pair knows about the cluster and about one guest.
func (n *Agent) LeaseRecord(id string) (ha.ClusterConfig, ha.GuestRecord) {
	n.T.Helper()
	synctest.Wait()
	status := n.LeaseStatus()
	for _, g := range status.Guests {
		if g.Guest == ha.GuestID(id) {
			return status.Cluster, g.GuestRecord
		}
	}
	return status.Cluster, ha.GuestRecord{}
}

// ActiveAlarmKinds lists the active alarms as "guest/kind", or as "kind" for node alarms.
func (n *Agent) ActiveAlarmKinds() []string {
	return (&eventstest.Fixture{Alarms: n.Alarms}).ActiveAlarmKinds()
}
