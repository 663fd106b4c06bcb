//go:build !race

package membership_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// loseOwnerInTheFirstCopy removes b, whose locked guest db has only the beginning of a replica on a.
func loseOwnerInTheFirstCopy(s *agenttest.Site) {
	s.T.Helper()
	time.Sleep(10 * time.Second)
	s.OnStep(func(step agenttest.Step) *agenttest.Fault {
		if step.Host == "b" && strings.HasPrefix(step.Subject, "mirror.Hello") {
			return &agenttest.Fault{Kind: agenttest.PowerCut, Hosts: []string{"b"}}
		}
		return nil
	})

	spec := agenttest.Spec("db", specs.ProtectRestart)
	spec.Protection.ReplicaOn = "a"
	spec.Locked = true
	spec.Disks = []specs.Disk{{Size: specs.MiB, Format: specs.FormatRaw}}
	s.B.MustCreate(spec)
	time.Sleep(timeToNotice)
	s.OnStep(nil)
	clitest.MustRun(s.A, "vmctl cluster remove b --confirm-off")
}

// reasonOf returns what `ha why` says of the present, without the guest's history.
func reasonOf(host *agenttest.Agent, guest string) string {
	host.T.Helper()
	why, err := host.Client.Why(host.T.Context(), guest)
	host.Must(err)
	return why.Reason
}

func TestAdviceDoesNotPromoteAnIncompleteReplica(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		loseOwnerInTheFirstCopy(s)

		advice := clitest.Follow(s.C, reasonOf(s.C, "db"), "--node a")
		clitest.Follow(s.A, advice, "vm set")
		clitest.Follow(s.A, advice, "vm rm")
		if command := clitest.Find(advice, "backup restore"); command != "" {
			t.Errorf("the guest has no backup, but the advice is %q", command)
		}
	})
}

func TestReclaimedGuestDoesNotUseAnIncompleteReplica(t *testing.T) {
	for _, reclaim := range []string{"vmctl vm set db --locked=false", "vmctl vm rm db --force"} { // the lock stops the second one halfway
		t.Run(reclaim, func(t *testing.T) {
			agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
				loseOwnerInTheFirstCopy(s)
				clitest.Run(s.A, reclaim)
				s.Inject(agenttest.PowerCut, "a")
				s.Start("a")
				time.Sleep(20 * time.Second)

				v := s.A.Show("db")
				if v.Owner != "a" || v.Redundancy.ReplicaCurrent {
					t.Errorf("the owner is %s, with %+v", v.Owner, v.Redundancy)
				}
				for _, use := range []string{"vm start db", "snapshot create db", "vm clone db copy", "migrate db --to c"} {
					refusal := clitest.Run(s.A, "vmctl "+use).Output()
					if !strings.Contains(refusal, "incomplete or outdated") {
						t.Errorf("%s: %s", use, refusal)
					}
				}

				clitest.MustRun(s.A, "vmctl vm set db --locked=false")
				clitest.MustRun(s.A, "vmctl vm rm db --force")
			})
		})
	}
}

func TestAdviceKnowsWhatOnlyTheThirdVoteHasStored(t *testing.T) {
	for _, l := range []layout{layouts[0], layouts[2]} {
		t.Run(l.name, func(t *testing.T) {
			withScene(t, l, func(s *scene) {
				clitest.MustRun(s.B, "vmctl vm kill web")
				time.Sleep(5 * time.Second)
				s.CutLink("a", "b")
				time.Sleep(5 * time.Second)
				clitest.MustRun(s.B, "vmctl vm start web")
				clitest.MustRun(s.B, "vmctl vm kill web")
				time.Sleep(time.Second)
				s.Inject(agenttest.PowerCut, "b")
				time.Sleep(timeToNotice)

				status := clitest.Run(s.A, "vmctl status --all").Output()
				if command := clitest.Find(status, "migrate web"); command != "" {
					t.Errorf("the status prints %q", command)
				}
				clitest.Follow(s.A, status, "ha promote web")
			})
		})
	}
}

func TestRemovalDoesNotListTheHostUnderEtcd(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		time.Sleep(10 * time.Second)
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(timeToNotice)

		cluster, err := s.A.Client.RemoveNode(t.Context(), "b", true)
		s.Must(err)
		if slices.Contains(cluster.Etcd.Members, "b") {
			t.Errorf("etcd runs on %v", cluster.Etcd.Members)
		}
	})
}

func TestAdviceOutlastsTheReuseOfTheHostsName(t *testing.T) {
	for _, l := range []layout{layouts[0], layouts[2]} {
		t.Run(l.name, func(t *testing.T) {
			withScene(t, l, func(s *scene) {
				s.Inject(agenttest.PowerCut, "b")
				time.Sleep(timeToNotice)
				s.replace()
				time.Sleep(5 * time.Second)

				advice := reasonOf(s.A, "print")
				if there := reasonOf(s.Agent("new"), "print"); !slices.Equal(clitest.Commands(there), clitest.Commands(advice)) {
					t.Errorf("a says %q, and the new host %q", advice, there)
				}
				s.Must(clitest.FollowAll(s.A, advice))
				clitest.MustRun(s.A, "vmctl vm start print")
			})
		})
	}
}

func TestLockedGuestOfAReplacedHostCanBeRestored(t *testing.T) {
	for _, l := range []layout{layouts[0], layouts[2]} {
		t.Run(l.name, func(t *testing.T) {
			withScene(t, l, func(s *scene) {
				clitest.MustRun(s.B, "vmctl vm set print --locked")
				time.Sleep(5 * time.Second)
				s.Inject(agenttest.PowerCut, "b")
				time.Sleep(timeToNotice)
				s.replace()
				time.Sleep(5 * time.Second)

				s.Must(clitest.FollowAll(s.A, reasonOf(s.A, "print")))
				clitest.MustRun(s.A, "vmctl vm start print")
			})
		})
	}
}
