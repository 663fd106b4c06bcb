package site_test

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// runOnEachHost starts a guest on each host, and returns a check that none has moved or booted since.
func runOnEachHost(s *agenttest.Site) (wantUndisturbed func()) {
	ids := map[string]string{}
	for _, host := range s.Agents {
		ids[host.Node] = host.MustRun(agenttest.Spec("on-"+host.Node, specs.ProtectRestart))
	}
	settle()

	return func() {
		s.T.Helper()
		for host, id := range ids {
			s.WantExecution(id, vmtest.Execution{Host: host, Boot: 1})
		}
	}
}

func listenInNewSubnet(host *agenttest.Agent) {
	host.Config.Listen = host.Node + ".new:7440"
	host.Restart()
}

// TestChangeTheAddresses takes the steps of the manual's page.
func TestChangeTheAddresses(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		wantUndisturbed := runOnEachHost(s)
		watch := func() {
			for range 60 {
				time.Sleep(250 * time.Millisecond)
				wantUndisturbed()
			}
			wantProtected(s)
		}

		s.SetSubnets("", "new")
		if len(s.Agents) == 2 {
			clitest.MustRun(s.B, "vmctl witness add w.new:7441")
		}
		for _, host := range s.Agents {
			listenInNewSubnet(host)
			watch()
		}
		for _, host := range s.Agents {
			if out := clitest.MustRun(host, "vmctl cluster status"); strings.Contains(out, " w:7441") {
				t.Errorf("%s lists the old address of the witness: %s", host.Node, out)
			}
			if out := clitest.MustRun(host, "vmctl events --nodes local"); strings.Count(out, "setting-merged") > 1 {
				t.Errorf("the address of the witness keeps changing on %s: %s", host.Node, out)
			}
		}
		s.SetSubnets("new")
		watch()

		s.Inject(agenttest.PowerCut, "a")
		settle()
		if v, err := s.B.Client.VM(t.Context(), "on-a"); err != nil || v.Owner == "a" {
			t.Errorf("the guest has not failed over: %v", err)
		}
	})
}

func TestFindEachOtherAfterTheOldAddressesAreGone(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		runOnEachHost(s)
		s.SetSubnets("new")
		for _, host := range s.Agents {
			listenInNewSubnet(host)
		}
		settle()

		for _, host := range s.Agents[1:] {
			advice := clitest.Find(clitest.Run(host, "vmctl status").Output(), "cluster join")
			if advice == "" {
				t.Fatalf("the status of %s says nothing about addresses", host.Node)
			}
			clitest.MustRun(host, strings.Replace(advice, "NEW-ADDRESS:PORT", "a.new:7440", 1))
		}
		if len(s.Agents) == 2 {
			clitest.MustRun(s.B, "vmctl witness add w.new:7441")
		}
		time.Sleep(time.Minute)
		wantProtected(s)
	})
}

func TestAnotherWitnessNeedsItsToken(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		other := s.StartWitness("x")
		if result := clitest.Run(s.A, "vmctl witness add "+other.Addr); result.ExitCode == 0 || !strings.Contains(result.Stderr, "--token") {
			t.Errorf("the command exits with %d: %s", result.ExitCode, result.Output())
		}

		cluster, err := s.A.Client.Cluster(t.Context())
		if err != nil || cluster.Witness.Addr != "w:7441" {
			t.Errorf("the witness is %+v: %v", cluster.Witness, err)
		}
	})
}
