package guests_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/hardware"
	"vmctl/store/needtest"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

const (
	closedNIC = "[] dhcp=false any=false"
	openNIC   = "[1-4094] dhcp=true any=true"
)

func needFilters(t *testing.T) {
	t.Helper()
	needtest.That(t, network.CanLoadNICFilter(), "permission to load eBPF programs")
}

func specOf(n *agenttest.Agent, name string) specs.Spec {
	return n.Guests.Get(n.Show(name).UUID).Spec()
}

// wantNICs checks the permissions of a guest's NICs.
func wantNICs(n *agenttest.Agent, name string, want ...string) {
	n.T.Helper()
	var got []string
	for _, nic := range specOf(n, name).NICs {
		text := fmt.Sprintf("[%v] dhcp=%t any=%t", nic.TaggedVLANs(), nic.MayServeDHCP(), nic.MayClaimAnyAddress())
		if nic.Type == specs.NICUser {
			text = fmt.Sprint("host=", nic.MayReachHost())
		}
		got = append(got, text)
	}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		n.T.Errorf("%s has the NICs %q, want %q", name, got, want)
	}
}

func applyText(n *agenttest.Agent, text string) string {
	n.T.Helper()
	path := filepath.Join(n.T.TempDir(), "site.yaml")
	n.Must(os.WriteFile(path, []byte(text), 0o600))
	return clitest.MustRun(n, "vmctl apply -f "+path)
}

func TestEveryNewNICIsRestricted(t *testing.T) {
	needFilters(t)
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm create web --memory 64M --nic network=a --nic user")
		clitest.MustRun(s.A, "vmctl vm nic add web network=b,dhcp-server=on")
		clitest.MustRun(s.A, "vmctl vm set web --nic network=a --nic user --nic network=b --nic network=c")
		wantNICs(s.A, "web", closedNIC, "host=false", "[] dhcp=true any=false", closedNIC)

		clitest.MustRun(s.A, "vmctl vm nic set web 1 network=d")
		clitest.MustRun(s.A, "vmctl vm nic set web 2 vlan=20 trunk=31+30")
		clitest.MustRun(s.A, "vmctl vm nic set web 3 user")
		wantNICs(s.A, "web", closedNIC, closedNIC, "[30-31] dhcp=true any=false", "host=false")

		applyText(s.A, "name: db\nmemory: 64M\nrecovery: {home: a}\nnics: [{network: a}]\n")
		wantNICs(s.A, "db", closedNIC)
	})
}

func TestStoredNICsKeepWhatTheyCouldDo(t *testing.T) {
	needFilters(t)
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		const file = "name: web\nmemory: 64M\nrecovery: {home: a}\nnics: [{network: a}, {type: user}]\n"
		applyText(s.A, file)
		g := s.A.Guests.Get(s.A.Show("web").UUID)
		s.Must(g.UpdateRecord(func(r *records.Guest) { r.Spec = r.Spec.WithoutWalls() })) // as 0.5.0 stores it

		applyText(s.A, file)
		applyText(s.A, strings.Replace(file, "network: a", "network: a, trunk: all, dhcp_server: true", 1))
		if changes := s.A.Logged("guest-changed"); len(changes) > 0 {
			t.Errorf("an unchanged file has changed the guest: %q", changes)
		}
		shown := clitest.MustRun(s.A, "vmctl vm show web")
		if !strings.Contains(shown, "trunk: all") || !strings.Contains(shown, "host_access: true") {
			t.Errorf("the permissions are not shown:\n%s", shown)
		}

		clitest.MustRun(s.A, "vmctl vm set web --nic network=a --nic user --nic network=b")
		wantNICs(s.A, "web", openNIC, "host=true", closedNIC)
		clitest.MustRun(s.A, "vmctl vm nic set web 0 vlan=20")
		clitest.MustRun(s.A, "vmctl vm nic set web 0 vlan=none")
		wantNICs(s.A, "web", "[] dhcp=true any=true", "host=true", closedNIC)
	})
}

func TestNICsBesideRelease050(t *testing.T) {
	needFilters(t)
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		older := n.PeerInfo()
		older.Protocol = protocol.Oldest
		n.SetPeerInfo(older)

		spec := agenttest.Spec("web", specs.ProtectRestart)
		spec.NICs = []specs.NIC{{Network: "a"}}
		v, err := n.Creator.Create(t.Context(), spec, false)
		n.Must(err)
		wantNICs(n, "web", openNIC)
		if !strings.Contains(fmt.Sprint(v.Warnings), "nic 0 of web is not restricted") {
			t.Errorf("the warnings are %q", v.Warnings)
		}

		for _, patch := range []string{"allow_in: [icmp]", "nics: [{network: a, trunk: 20}]"} {
			if err := n.Set("web", patch, false); !strings.Contains(fmt.Sprint(err), "does not know") {
				t.Errorf("%s: %v", patch, err)
			}
		}
	})
}

// advertiseProtocol makes host b claim a protocol.
func advertiseProtocol(s *agenttest.Site, speaks protocol.Number) {
	info := s.A.Peers.Info("b")
	info.Protocol = speaks
	s.B.PretendInfo(info)
	s.Must(s.A.Peers.SyncWith(s.T.Context(), "b"))
	time.Sleep(time.Minute)
}

func TestNICsAreRestrictedAfterTheLastUpgrade(t *testing.T) {
	needFilters(t)
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		advertiseProtocol(s, protocol.Oldest)
		clitest.MustRun(s.A, "vmctl vm create web --memory 64M --protection none --nic bridge=br0 --nic bridge=br1,dhcp-server=on")
		clitest.MustRun(s.A, "vmctl vm nic add web user")
		clitest.MustRun(s.A, "vmctl vm nic set web 1 any-address=on")
		time.Sleep(time.Minute)
		wantNICs(s.A, "web", openNIC, openNIC, "host=true")

		advertiseProtocol(s, protocol.Current)
		wantNICs(s.A, "web", closedNIC, "[] dhcp=true any=true", "host=false")

		clitest.MustRun(s.A, "vmctl vm nic set web 2 host-access=on")
		time.Sleep(time.Minute)
		wantNICs(s.A, "web", closedNIC, "[] dhcp=true any=true", "host=true")
	})
}

func TestTypedOptionsAreToldFromDefaults(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm create web --memory 64M --nic bridge=br0,trunk=none --nic bridge=br1,dhcp-server=on")
		clitest.MustRun(s.A, "vmctl vm nic add web user,host-access=off")
		clitest.MustRun(s.A, "vmctl vm nic set web 1 dhcp-server=off")
		time.Sleep(time.Second)

		spec := specOf(s.A, "web")
		requests := hardware.NICRequestsOf(s.B.Base, spec.UUID)
		for i, want := range []string{"[trunk]", "[dhcp-server]", "[host-access]"} {
			if got := fmt.Sprint(requests[spec.NICs[i].MAC].Typed); got != want {
				t.Errorf("nic %d: got %s, want %s", i, got, want)
			}
		}
	})
}

func TestAdviceOnTheIPFilterWorks(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm create web --memory 64M --nic bridge=br0,ip=10.0.0.5 --ip 10.0.0.5/24")
		const both = "ip=10.0.0.5,ip=10.0.0.6"
		err := clitest.Run(s.A, "vmctl vm set web --ip 10.0.0.6/24").Err()
		if !strings.Contains(fmt.Sprint(err), both) {
			t.Errorf("the advice is: %v", err)
		}

		clitest.MustRun(s.A, "vmctl vm nic set web 0 "+both)
		clitest.MustRun(s.A, "vmctl vm set web --ip 10.0.0.6/24")
	})
}

func TestAuditLogNamesOnlyTheChangeOfANIC(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm create web --memory 64M --nic bridge=br0,dhcp-server=on --nic user")
		for _, test := range []struct{ command, want string }{
			{"vm nic set web 0 vlan=20", ": nics.0.vlan=20"},
			{"vm nic set web 0 dhcp-server=off", ": nics.0.dhcp_server=false (was true)"},
			{"vm set web --nic bridge=br0 --nic user", `: nics.0.vlan="" (was 20)`},
		} {
			clitest.MustRun(s.A, "vmctl "+test.command)
			isLogged := func(text string) bool { return strings.HasSuffix(text, test.want) }
			if logged := s.A.Logged("requested"); !slices.ContainsFunc(logged, isLogged) {
				t.Errorf("%s: the log has %q", test.command, logged)
			}
		}
	})
}

func TestRulesStayWithTheirNICs(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		wantRules := func(want string) {
			t.Helper()
			if got := fmt.Sprint(specOf(s.A, "db").AllowIn); got != want {
				t.Errorf("the rules are %s, want %s", got, want)
			}
		}
		clitest.MustRun(s.A, "vmctl vm create db --memory 64M --nic network=a --nic network=b --nic network=c --allow-in tcp:1,nic=0 --allow-in tcp:3,nic=2")

		result := clitest.Run(s.A, "vmctl vm set db --nic network=b --nic network=c")
		s.Must(result.Err())
		if !strings.Contains(result.Stderr, "removes the NIC") {
			t.Errorf("the removal is not reported: %s", result.Output())
		}
		wantRules("[tcp:3,nic=1]")

		applyText(s.A, "name: db\nnics: [{network: c}, {network: b}]\nallow_in: ['tcp:4,nic=0']\n")
		wantRules("[tcp:4,nic=1]")
		clitest.MustRun(s.A, "vmctl vm nic rm db 1")
		wantRules("[none]")
		clitest.MustRun(s.A, "vmctl vm set db --allow-in any")
		wantRules("[]")
	})
}

func TestAddressesThatCannotWorkAreReported(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm create web --memory 64M --nic network=a,ip=2001:db8::5 --ip 2001:db8::5/64")
		for command, want := range map[string]string{
			"vm set web --ip 10.0.0.6/24":                                  "would block",
			"vm nic set web 0 ip=10.0.0.6":                                 "would block",
			"vm create a --memory 64M --nic network=a --ip 10.0.0.255/24":  "broadcast",
			"vm create b --memory 64M --nic network=a --ip 2001:DB8::5/64": "which guest web has too",
		} {
			result := clitest.Run(s.A, "vmctl "+command)
			if got := fmt.Sprint(result.Output(), result.Err()); !strings.Contains(got, want) {
				t.Errorf("%s: got %q, want %q", command, got, want)
			}
		}
	})
}

func TestReorderedNICsOpenNoOtherNetwork(t *testing.T) {
	needFilters(t)
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm create fw --memory 64M --nic network=wan --nic network=lan,dhcp-server=on --allow-in tcp:443,nic=1")
		clitest.MustRun(s.A, "vmctl vm set fw --nic network=lan --nic network=wan")

		wantNICs(s.A, "fw", "[] dhcp=true any=false", closedNIC)
		rules := fmt.Sprint(specOf(s.A, "fw").AllowIn)
		if rules != "[tcp:443,nic=0]" {
			t.Errorf("the rules are %s", rules)
		}
	})
}

func TestPendingNICIsRestrictedAfterTheLastUpgrade(t *testing.T) {
	needFilters(t)
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		advertiseProtocol(s, protocol.Oldest)
		clitest.MustRun(s.A, "vmctl vm create web --memory 64M --protection none --hotplug=false")
		clitest.MustRun(s.A, "vmctl vm start web")
		clitest.MustRun(s.A, "vmctl vm nic add web user --pending")
		clitest.MustRun(s.A, "vmctl vm set web --description till")

		advertiseProtocol(s, protocol.Current)
		clitest.MustRun(s.A, "vmctl vm kill web")
		clitest.MustRun(s.A, "vmctl vm start web")
		time.Sleep(time.Minute)
		wantNICs(s.A, "web", "host=false")
	})
}
