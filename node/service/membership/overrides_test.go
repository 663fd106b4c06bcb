//go:build !race

package membership_test

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/cli/clitest"
	"vmctl/node/cluster"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// scene is a site that has lost host b, with the protected guest web and the unprotected guest print. Web's replica is on a.
type scene struct {
	*agenttest.Site
	layout
	web, print string // their UUIDs
}

// layout describes a site.
type layout struct {
	name       string
	hosts      int
	hasWitness bool
	alsoLost   []string
}

var layouts = []layout{
	{name: "pair", hosts: 2, hasWitness: true},
	{name: "pair-without-witness", hosts: 2},
	{name: "three", hosts: 3},
	{name: "last-of-three", hosts: 3, alsoLost: []string{"c"}},
}

// An override is what an operator does on a in the belief that b is dead.
type override struct {
	name     string
	shutsOut bool
	run      func(*scene)
}

var overrides = []override{
	{"promote", false, (*scene).promote},
	{"rebuild", false, func(s *scene) {
		s.rebuild()
		s.promote()
	}},
	{"remove", true, func(s *scene) {
		output := s.remove()
		if strings.Contains(output, "owned web") {
			clitest.Follow(s.A, output, "ha promote web")
		}
		clitest.Follow(s.A, output, "vm rm print")
		clitest.Follow(s.A, output, "backup restore print")
	}},
	{"revoke", true, func(s *scene) {
		clitest.MustRun(s.A, "vmctl cluster revoke b")
		s.promote()
	}},
	{"replace", true, func(s *scene) {
		s.promote()
		s.replace()
	}},
	{"rm-force", true, func(s *scene) {
		s.promote()
		s.remove()
		clitest.MustRun(s.A, "vmctl vm rm print --force")
	}},
	{"restore", true, func(s *scene) {
		s.promote()
		s.restore()
	}},
}

// TestOverriddenHostRunsNoGuest has the former owner return after each override.
func TestOverriddenHostRunsNoGuest(t *testing.T) {
	for _, l := range layouts {
		for _, o := range overrides {
			if o.name == "rebuild" && l.hosts == 2 {
				continue
			}
			for _, fault := range []agenttest.FaultKind{agenttest.PowerCut, agenttest.Isolation} {
				t.Run(fmt.Sprintf("%s/%s/%s", l.name, o.name, fault), func(t *testing.T) {
					withScene(t, l, func(s *scene) { s.overrideAndReturn(o, fault) })
				})
			}
		}
	}
}

func withScene(t *testing.T, l layout, test func(*scene)) {
	run := func(t *testing.T, site *agenttest.Site) {
		s := &scene{Site: site, layout: l}
		dir := t.TempDir()
		clitest.MustRun(s.A, fmt.Sprintf("vmctl backup target add nas dir:%s --key-file %s", t.TempDir(), filepath.Join(dir, "key")))

		web := agenttest.Spec("web", specs.ProtectRestart)
		if l.hosts > 2 {
			web.Protection.ReplicaOn = "a"
		}
		s.web = s.B.MustRun(web)
		s.print = s.B.MustCreate(agenttest.Spec("print", specs.ProtectNone))
		clitest.MustRun(s.B, "vmctl backup run print")
		clitest.MustRun(s.B, "vmctl vm start print")
		time.Sleep(10 * time.Second)
		test(s)
	}
	if l.hosts == 2 && !l.hasWitness {
		agenttest.WithSiteWithoutWitness(t, 2, run)
		return
	}
	agenttest.WithSite(t, l.hosts, run)
}

func (s *scene) overrideAndReturn(o override, fault agenttest.FaultKind) {
	lost := append([]string{"b"}, s.alsoLost...)
	s.Inject(fault, lost...)
	if fault == agenttest.Isolation { // the operator is wrong, and b cannot know
		s.B.QEMU.Excuse(true)
	}
	time.Sleep(timeToNotice)

	o.run(s)
	time.Sleep(time.Second)
	s.wantOn("a", s.web)
	s.wantNoWaitForRemovedHost()

	if fault == agenttest.PowerCut {
		s.Start(lost...)
	} else {
		s.Heal()
		time.Sleep(timeToLearn)
		s.B.QEMU.Excuse(false)
	}
	isOut := o.shutsOut || s.A.Peers.IsExpelled("b")
	s.watchFormerOwner(isOut)

	s.Note("b boots again, and reaches nobody")
	s.Inject(agenttest.PowerCut, "b")
	s.Inject(agenttest.Isolation, "b")
	s.Start("b")
	s.watchFormerOwner(isOut)
	if isOut {
		s.leave()
	}
}

// startupWait outlasts the time for which a host that has booted waits for the others.
var startupWait = ha.DefaultLeaseTiming().StartupPeerWait + 3*time.Second

// timeToNotice is how long the operator takes to look at a lost host.
const timeToNotice = 12 * time.Second

// timeToLearn covers the attempt to connect that was under way when the link came back, and the next one.
const timeToLearn = 3 * time.Second

// watchFormerOwner requires that b runs only what is still its own.
func (s *scene) watchFormerOwner(isOut bool) {
	s.T.Helper()
	for began := time.Now(); time.Since(began) < startupWait; {
		running := s.B.QEMU.Executing()
		if slices.Contains(running, s.web) || (isOut && len(running) > 0) {
			s.T.Fatalf("b runs %q; web is %s", running, s.web)
		}
		time.Sleep(200 * time.Millisecond)
	}
	if !isOut {
		s.wantOn("b", s.print)
	}
}

// leave follows the advice of a host that is out, which must not start the guests either.
func (s *scene) leave() {
	if start := clitest.Run(s.B, "vmctl vm start print"); !strings.Contains(start.Output(), "does not accept") {
		s.T.Errorf("a start on b is answered with: %s", start.Output())
	}
	status := clitest.Run(s.B, "vmctl status").Output()
	if promotion := clitest.Find(status, "ha promote"); promotion != "" {
		s.T.Errorf("b advises %q", promotion)
	}

	if strings.Contains(status, "about to start") {
		s.T.Errorf("b announces a start:\n%s", status)
	}

	clitest.Follow(s.B, status, "cluster leave")
	s.watchFormerOwner(true)
}

func (s *scene) wantOn(host, id string) {
	s.T.Helper()
	if !slices.Contains(s.Agent(host).QEMU.Executing(), id) {
		s.T.Fatalf("%s does not run %s", host, id)
	}
}

func (s *scene) wantNoWaitForRemovedHost() {
	s.T.Helper()
	status := clitest.Run(s.A, "vmctl status").Output()
	if s.A.Peers.IsRevoked("b") && strings.Contains(status, "b returns") {
		s.T.Errorf("the status waits for a host that cannot return:\n%s", status)
	}
}

// promote runs the promotion that the status prints, unless web has failed over by itself.
func (s *scene) promote() {
	s.T.Helper()
	if !slices.Contains(s.A.QEMU.Executing(), s.web) {
		clitest.Follow(s.A, clitest.Run(s.A, "vmctl status").Output(), "ha promote")
	}
}

func (s *scene) rebuild() {
	s.T.Helper()
	command := "vmctl cluster rebuild --confirm-off b"
	for _, host := range s.alsoLost {
		command += " --confirm-off " + host
	}
	clitest.MustRun(s.A, command)
}

// remove removes the lost hosts, unless a promotion has done that, and returns what b's removal has printed.
func (s *scene) remove() (output string) {
	s.T.Helper()
	if len(s.alsoLost) > 0 && s.A.Peers.IsMember("b") {
		s.rebuild()
	}
	for _, host := range append(slices.Clone(s.alsoLost), "b") {
		if s.A.Peers.IsMember(host) {
			output = clitest.MustRun(s.A, "vmctl cluster remove --confirm-off "+host)
		}
	}
	return output
}

// replace has a new host join as b. In a pair, that needs no removal.
func (s *scene) replace() {
	s.T.Helper()
	if s.hosts > 2 {
		s.remove()
	}
	s.Must(s.AddHostNamed("new", "b").Join(s.A))
}

// restore gets print back by following only what each refusal prints.
func (s *scene) restore() {
	s.T.Helper()
	if !s.A.Peers.IsRemoved("b") {
		refusal := clitest.Run(s.A, "vmctl backup restore print").Output()
		if len(s.alsoLost) > 0 {
			s.remove()
		} else {
			clitest.Follow(s.A, refusal, "cluster remove")
		}
	}

	s.Must(clitest.FollowAll(s.A, clitest.Run(s.A, "vmctl backup restore print").Output()))
	clitest.MustRun(s.A, "vmctl vm start print")
	s.wantOn("a", s.print) // with its UUID
}

func TestRestoredGuestGetsANewPartner(t *testing.T) {
	for _, l := range layouts {
		t.Run(l.name, func(t *testing.T) {
			withScene(t, l, func(s *scene) {
				s.Inject(agenttest.PowerCut, append([]string{"b"}, l.alsoLost...)...)
				time.Sleep(timeToNotice)
				s.promote()
				s.restore()
				s.replace()

				time.Sleep(5 * time.Second)
				clitest.MustRun(s.A, "vmctl migrate print --to b")
				s.wantOn("new", s.print)
			})
		})
	}
}

// A host that has missed its removal may run the latest release, which stops its guests only for one code.
func TestRemovedHostIsToldThatItWasReplaced(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		time.Sleep(10 * time.Second)
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(timeToNotice)
		clitest.MustRun(s.A, "vmctl cluster remove b --confirm-off")

		if refusal := s.C.Peers.Members.CheckIsMember("b"); !cluster.IsRevocation(refusal) {
			t.Errorf("b is refused with %#v", refusal)
		}
	})
}

// A pair's witness knows of the removal too, and may be all that the former host reaches.
func TestHostLearnsOfItsRemovalFromTheWitness(t *testing.T) {
	for _, reboots := range []bool{true, false} {
		t.Run(fmt.Sprint("reboots=", reboots), func(t *testing.T) {
			withScene(t, layouts[0], func(s *scene) {
				s.CutLink("a", "b")
				if reboots {
					s.Inject(agenttest.PowerCut, "b")
				}
				time.Sleep(timeToNotice)
				s.remove()
				time.Sleep(timeToLearn)
				s.restore()

				if reboots {
					s.Start("b")
				}
				s.watchFormerOwner(true)

				s.Inject(agenttest.PowerCut, "b")
				s.Inject(agenttest.Isolation, "b")
				s.Start("b")
				s.watchFormerOwner(true)
				s.leave()
			})
		})
	}
}

// Each of two removed hosts takes the other for a member.
func TestRemovedHostsBootTogether(t *testing.T) {
	withScene(t, layouts[3], func(s *scene) {
		witness := s.StartWitness(agenttest.WitnessHost)
		_, err := s.A.Client.AddWitness(s.T.Context(), witness.Addr, witness.Token())
		s.Must(err)
		time.Sleep(5 * time.Second)
		s.Inject(agenttest.PowerCut, "b", "c")
		time.Sleep(timeToNotice)
		s.restore()

		s.CutLink("a", "b")
		s.CutLink("a", "c")
		s.Start("c", "b")
		s.watchFormerOwner(true)
	})
}

// A thief must not be able to stop the running guests of hosts that reach each other.
func TestWitnessStopsNoGuestOfHostsThatAgree(t *testing.T) {
	withScene(t, layouts[2], func(s *scene) {
		witness := s.StartWitness(agenttest.WitnessHost)
		_, err := s.A.Client.AddWitness(s.T.Context(), witness.Addr, witness.Token())
		s.Must(err)
		time.Sleep(5 * time.Second)

		s.CutLink("a", "b")
		s.CutLink("a", "c")
		clitest.MustRun(s.A, "vmctl cluster revoke b")
		time.Sleep(timeToNotice)
		s.WantExecution(s.print, vmtest.Execution{Host: "b", Boot: 1})
	})
}

func TestLastHostRestoresAProtectedGuest(t *testing.T) {
	withScene(t, layouts[3], func(s *scene) {
		clitest.MustRun(s.B, "vmctl vm rm print --force") // to make room
		spec := agenttest.Spec("db", specs.ProtectRestart)
		spec.Protection.ReplicaOn = "c"
		id := s.B.MustCreate(spec)
		clitest.MustRun(s.B, "vmctl backup run db")
		time.Sleep(time.Second)
		s.Inject(agenttest.PowerCut, "b", "c")
		time.Sleep(timeToNotice)
		s.promote()
		s.remove()

		if output := clitest.MustRun(s.A, "vmctl vm rm db --force"); strings.Contains(output, "is back") {
			s.T.Errorf("the removal waits for a removed host: %s", output)
		}
		clitest.MustRun(s.A, "vmctl backup restore db --start")
		s.wantOn("a", id)
	})
}

// A thief can revoke the remaining host at the witness. That must not be final.
func TestHostOverrulesTheWitness(t *testing.T) {
	withScene(t, layouts[0], func(s *scene) {
		s.CutLink("a", "b")
		time.Sleep(5 * time.Second)
		clitest.MustRun(s.A, "vmctl cluster revoke b")
		time.Sleep(timeToLearn)
		s.WantExecution(s.print, vmtest.Execution{})

		clitest.Follow(s.B, clitest.Run(s.B, "vmctl status").Output(), "cluster revoke a")
		time.Sleep(15 * time.Second)
		s.WantExecution(s.print, vmtest.Execution{Host: "b", Boot: 2})
	})
}

// What a host has learned must be durable at once, because nobody may tell it again.
func TestRemovedHostLosesPowerAsItLearns(t *testing.T) {
	for _, l := range layouts[1:3] {
		t.Run(l.name, func(t *testing.T) {
			withScene(t, l, func(s *scene) {
				s.Inject(agenttest.PowerCut, "b")
				time.Sleep(timeToNotice)
				s.restore()

				s.Start("b")
				time.Sleep(50 * time.Millisecond)
				s.Inject(agenttest.PowerCut, "b")
				s.Inject(agenttest.Isolation, "b")
				s.Start("b")
				s.watchFormerOwner(true)
			})
		})
	}
}

func TestLockedGuestOfARemovedHostCanBeRestored(t *testing.T) {
	for _, l := range layouts {
		t.Run(l.name, func(t *testing.T) {
			withScene(t, l, func(s *scene) {
				clitest.MustRun(s.B, "vmctl vm set print --locked")
				time.Sleep(time.Second)
				s.Inject(agenttest.PowerCut, append([]string{"b"}, l.alsoLost...)...)
				time.Sleep(timeToNotice)
				s.remove()

				why := clitest.MustRun(s.A, "vmctl ha why print")
				for _, step := range []string{"vm set", "vm rm", "backup restore"} {
					clitest.Follow(s.A, why, step)
				}
				clitest.MustRun(s.A, "vmctl vm start print")
			})
		})
	}
}

func TestAdviceWorksWhileAnotherHostIsSilent(t *testing.T) {
	withScene(t, layouts[3], func(s *scene) {
		s.Inject(agenttest.PowerCut, "b", "c")
		time.Sleep(timeToNotice)
		s.rebuild()
		clitest.MustRun(s.A, "vmctl cluster remove b --confirm-off")

		s.Must(clitest.FollowAll(s.A, clitest.Run(s.A, "vmctl vm start web").Output()))
		s.promote()
		s.wantOn("a", s.web)
	})
}

// The node with the replica may have taken the guest over, and a restore would run beside it.
func TestGuestOfARemovedHostStaysWhileItsPartnerIsSilent(t *testing.T) {
	withScene(t, layout{hosts: 4}, func(s *scene) {
		s.Inject(agenttest.PowerCut, "a", "b")
		time.Sleep(timeToNotice)
		clitest.MustRun(s.C, "vmctl cluster rebuild --confirm-off a --confirm-off b")
		clitest.MustRun(s.C, "vmctl cluster remove b --confirm-off")

		refusal := clitest.Run(s.C, "vmctl vm rm web --force")
		clitest.Follow(s.C, refusal.Output(), "cluster remove a")
		clitest.MustRun(s.C, "vmctl vm rm web --force")
	})
}

// The last host has nobody to share a guest with, until another one joins.
func TestLastHostCreatesGuests(t *testing.T) {
	withScene(t, layouts[3], func(s *scene) {
		s.Inject(agenttest.PowerCut, "b", "c")
		time.Sleep(timeToNotice)
		s.remove()

		id := s.A.MustRun(agenttest.Spec("db", specs.ProtectRestart))
		s.Must(s.AddHost("d").Join(s.A))
		s.Must(s.AddHost("e").Join(s.A))
		time.Sleep(time.Minute)

		s.Inject(agenttest.PowerCut, "a")
		time.Sleep(10 * time.Second)
		if execution, _ := s.QEMU.Execution(id); execution.Boot != 2 {
			s.T.Errorf("db has not failed over: %+v", execution)
		}
	})
}
