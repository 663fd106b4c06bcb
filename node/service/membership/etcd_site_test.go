package membership_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

const (
	reprotectAfter = 30 * time.Second
	// replacementTime is what a replacement may take once it is due.
	replacementTime = 4 * time.Second
)

// withGuestOn runs test with a complete etcd, and with a protected guest whose replica is on host b.
func withGuestOn(t *testing.T, hosts int, owner string, test func(*testing.T, *agenttest.Site)) {
	agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
		w := s.StartWitness(agenttest.WitnessHost)
		s.Must(errorOf(s.A.Client.AddWitness(t.Context(), w.Addr, w.Token())))
		clitest.MustRun(s.A, fmt.Sprint("vmctl cluster set --reprotect-after ", reprotectAfter))
		time.Sleep(15 * time.Second)

		spec := agenttest.Spec("web", specs.ProtectResume)
		spec.Protection.ReplicaOn = "b"
		s.Agent(owner).MustRun(spec)
		time.Sleep(5 * time.Second)
		wantVerdict(s.A, true, "")
		test(t, s)
	})
}

// wantVerdict checks the first line of the status, and returns it.
func wantVerdict(n *agenttest.Agent, isProtected bool, says string) string {
	n.T.Helper()
	line, _, _ := strings.Cut(clitest.MustRun(n, "vmctl status"), "\n")
	if strings.HasPrefix(line, "PROTECTED") != isProtected || !strings.Contains(line, says) {
		n.T.Fatalf("%s says %q; want protected %t, and %q", n.Node, line, isProtected, says)
	}
	return line
}

func etcdMembers(n *agenttest.Agent) []string {
	n.T.Helper()
	cluster, err := n.Client.Cluster(n.T.Context())
	n.Must(err)
	return cluster.Etcd.Members
}

func wantEtcdOn(n *agenttest.Agent, want ...string) {
	n.T.Helper()
	got := etcdMembers(n)
	if !slices.Equal(got, want) {
		n.T.Fatalf("etcd runs on %q, want %q", got, want)
	}
}

// The loss of a is also that of etcd's leader. The delays put it at different places between two routine checks.
func TestLostMemberIsReplacedWithThePartner(t *testing.T) {
	for _, lost := range []string{"a", "b"} {
		for _, delay := range []time.Duration{0, 3 * time.Second, 7 * time.Second} {
			withGuestOn(t, 4, "c", func(t *testing.T, s *agenttest.Site) {
				time.Sleep(delay)
				s.Inject(agenttest.PowerCut, lost)
				time.Sleep(reprotectAfter - time.Second)
				wantEtcdOn(s.C, "a", "b", "c")

				time.Sleep(time.Second + replacementTime)
				wantEtcdOn(s.C, strings.Split(strings.Replace("abcd", lost, "", 1), "")...)
			})
		}
	}
}

func TestMemberLeavesWithTheReplicas(t *testing.T) {
	for _, command := range []string{"vmctl node maintenance on --replicas", "vmctl node shutdown"} {
		withGuestOn(t, 4, "a", func(t *testing.T, s *agenttest.Site) {
			clitest.MustRun(s.C, command)
			time.Sleep(2 * time.Second)
			s.Inject(agenttest.PowerCut, "c")

			time.Sleep(3*time.Second + replacementTime)
			wantEtcdOn(s.A, "a", "b", "d")
			wantVerdict(s.A, true, "")
		})
	}
}

func TestNotProtectedUntilTheMemberIsReplaced(t *testing.T) {
	withGuestOn(t, 5, "a", func(t *testing.T, s *agenttest.Site) {
		s.Inject(agenttest.PowerCut, "c")
		time.Sleep(reprotectAfter - 2*time.Second)
		for _, host := range []string{"a", "b", "d", "e"} {
			wantVerdict(s.Agent(host), false, "etcd would lose its quorum")
		}
		if !slices.Contains(s.A.ActiveAlarmKinds(), "not-protected") {
			t.Errorf("the alarms are %q", s.A.ActiveAlarmKinds())
		}

		time.Sleep(2*time.Second + replacementTime + 2*time.Second)
		wantVerdict(s.A, true, "")
		if slices.Contains(s.A.ActiveAlarmKinds(), "not-protected") {
			t.Errorf("the alarms are %q", s.A.ActiveAlarmKinds())
		}
	})
}

// Each host fails as soon as the status says PROTECTED again.
func TestClusterHealsDownToTwoHosts(t *testing.T) {
	for _, hosts := range []int{3, 4, 5, 7} {
		t.Run(fmt.Sprint(hosts), func(t *testing.T) {
			withGuestOn(t, hosts, "a", func(t *testing.T, s *agenttest.Site) {
				owner := s.A
				for range hosts - 2 {
					partner := s.Agent(owner.Show("web").Redundancy.Partner)
					s.Inject(agenttest.PowerCut, owner.Node)
					time.Sleep(5 * time.Second)

					owner = partner
					s.Must(s.Await(2*reprotectAfter, func() error { return clitest.Run(owner, "vmctl status --check").Err() }))
				}
			})
		})
	}
}

func TestNoHostIsLeftForTheMember(t *testing.T) {
	withGuestOn(t, 3, "a", func(t *testing.T, s *agenttest.Site) {
		s.Inject(agenttest.PowerCut, "c")
		time.Sleep(2 * reprotectAfter)
		line := wantVerdict(s.A, true, "no host is left to replace c")

		clitest.Follow(s.A, line, "cluster token")
		s.Must(s.AddHost("d").Join(s.A))
		time.Sleep(replacementTime)
		wantEtcdOn(s.A, "a", "b", "d")
		line = wantVerdict(s.A, true, "")
		if strings.Contains(line, "etcd") {
			t.Error(line)
		}
	})
}

func TestPrintedRebuildHealsTheCluster(t *testing.T) {
	for _, command := range []string{"vmctl alarm ls", "vmctl cluster set --reprotect-after 1m"} {
		withGuestOn(t, 5, "d", func(t *testing.T, s *agenttest.Site) {
			d := s.Agent("d")
			s.Inject(agenttest.PowerCut, "a", "b")
			time.Sleep(2 * reprotectAfter)

			clitest.Follow(d, clitest.Run(d, command).Output(), "cluster rebuild")
			time.Sleep(20 * time.Second)
			wantEtcdOn(d, "c", "d", "e")
			wantVerdict(d, true, "")
		})
	}
}

func TestNotProtectedWithoutEtcd(t *testing.T) {
	withGuestOn(t, 5, "a", func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm set web --replica-on d")
		time.Sleep(10 * time.Second)
		s.Inject(agenttest.PowerCut, "b", "c")
		time.Sleep(reprotectAfter)
		wantVerdict(s.A, false, "etcd has no quorum")
	})
}
