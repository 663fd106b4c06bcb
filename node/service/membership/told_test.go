//go:build !race

package membership_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// This file has removed hosts that reach no member of their cluster.

func (s *scene) survivorLeaves() {
	s.T.Helper()
	clitest.MustRun(s.A, "vmctl vm set web --protection none")
	clitest.MustRun(s.A, "vmctl cluster leave")
}

func TestRemovedHostLearnsFromASurvivorThatHasLeft(t *testing.T) {
	sequels := map[string]func(*scene){
		"reboots": func(s *scene) {
			s.Inject(agenttest.PowerCut, "a")
			s.Start("a")
		},
		"founds another cluster": func(s *scene) { clitest.MustRun(s.A, "vmctl cluster init other") },
		"leaves another cluster": func(s *scene) {
			clitest.MustRun(s.A, "vmctl cluster init other")
			clitest.MustRun(s.A, "vmctl cluster leave")
		},
	}
	for _, l := range []layout{layouts[1], layouts[3]} {
		for name, sequel := range sequels {
			t.Run(l.name+"/"+name, func(t *testing.T) {
				withScene(t, l, func(s *scene) {
					lost := append([]string{"b"}, l.alsoLost...)
					s.Inject(agenttest.PowerCut, lost...)
					time.Sleep(timeToNotice)
					s.promote()
					s.restore()
					s.survivorLeaves()
					sequel(s)

					s.Start(lost...)
					s.watchFormerOwner(true)
					s.wantOn("a", s.print)
					s.leave()
				})
			})
		}
	}
}

// Nobody else can tell the former owner of the promotion.
func TestLeavingAfterAPromotionRemovesTheFormerOwner(t *testing.T) {
	withScene(t, layouts[1], func(s *scene) {
		s.Inject(agenttest.Isolation, "b")
		s.B.QEMU.Excuse(true)
		time.Sleep(timeToNotice)
		s.promote()
		s.survivorLeaves()

		s.Heal()
		time.Sleep(timeToLearn)
		s.B.QEMU.Excuse(false)
		s.watchFormerOwner(true)
	})
}

func TestLeavingStopsNoGuestOfAHostThatWasNotRemoved(t *testing.T) {
	withScene(t, layouts[1], func(s *scene) {
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(timeToNotice)
		s.promote()
		s.replace() // so that the survivor keeps answering for the cluster
		successor := s.Agent("new")
		id := successor.MustRun(agenttest.Spec("db", specs.ProtectNone))
		time.Sleep(5 * time.Second)
		s.survivorLeaves()

		time.Sleep(timeToNotice)
		s.WantExecution(id, vmtest.Execution{Host: "new", Boot: 1})
	})
}

func TestPromotionIsForgottenOnceTheFormerOwnerKnowsOfIt(t *testing.T) {
	withScene(t, layouts[1], func(s *scene) {
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(timeToNotice)
		s.promote()
		s.Start("b")
		time.Sleep(5 * time.Second)
		s.survivorLeaves()

		time.Sleep(timeToNotice)
		s.wantOn("b", s.print)
	})
}

func TestRemovedHostTellsTheOtherOne(t *testing.T) {
	for _, leaves := range []bool{false, true} {
		t.Run(fmt.Sprint("leaves=", leaves), func(t *testing.T) {
			withScene(t, layouts[3], func(s *scene) {
				s.CutLink("a", "b")
				s.CutLink("a", "c")
				time.Sleep(timeToNotice)
				s.remove()

				s.Heal()
				s.CutLink("a", "b")
				if leaves {
					s.CutLink("b", "c")
					time.Sleep(timeToNotice)
					if s.C.Peers.Members.Identity() != nil {
						clitest.MustRun(s.C, "vmctl cluster leave")
					}
					s.Heal()
					s.CutLink("a", "b")
				}
				time.Sleep(2 * timeToLearn)
				s.watchFormerOwner(true)
			})
		})
	}
}

func TestMinorityBelievesTheWitness(t *testing.T) {
	withScene(t, layout{hosts: 4}, func(s *scene) {
		witness := s.StartWitness(agenttest.WitnessHost)
		_, err := s.A.Client.AddWitness(s.T.Context(), witness.Addr, witness.Token())
		s.Must(err)
		time.Sleep(5 * time.Second)

		for _, member := range []string{"a", "d"} {
			s.CutLink(member, "b")
			s.CutLink(member, "c")
		}
		time.Sleep(timeToNotice)
		if !slices.Contains(s.B.QEMU.Executing(), s.print) {
			s.T.Fatal("the partition alone has stopped print")
		}

		clitest.MustRun(s.A, "vmctl cluster rebuild --confirm-off b --confirm-off c")
		clitest.MustRun(s.A, "vmctl cluster remove b --confirm-off")
		clitest.MustRun(s.A, "vmctl cluster remove c --confirm-off")
		time.Sleep(timeToLearn)
		s.watchFormerOwner(true)
	})
}
