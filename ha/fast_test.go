package ha

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

// addGatedGuest creates an ft guest on node A that is ready for a fast failover.
func (b *harness) addGatedGuest() {
	b.addProtectedGuest()
	b.feed(nodeA, SetLevel{Guest: "web", Level: LevelFT})
	b.closeGate(nodeA)
}

func (b *harness) closeGate(owner NodeID) {
	b.feed(owner, OutputGated{Guest: "web", Epoch: b.disk[owner]["web"].Epoch, Gated: true})
	b.run(second)
}

// probeInVain has the probers of the given nodes report a silence that begins now.
func (b *harness) probeInVain(d time.Duration, nodes ...NodeID) {
	for silence := KernelProbeInterval; silence <= d; silence += KernelProbeInterval {
		b.now += Time(KernelProbeInterval)
		for _, id := range nodes {
			if silence >= KernelSilenceReport {
				b.feed(id, PeerKernelSilent{For: silence})
			}
		}
	}
}

func (b *harness) obstacle(id NodeID) string {
	return b.core[id].StatusForGuest("web").Guests[0].FastFailoverObstacle
}

func TestFastDecisions(t *testing.T) {
	for name, scenario := range map[string]struct {
		mode TiebreakerMode
		play func(b *harness)
	}{
		"fast-power-cuts": {ModeWitness, func(b *harness) {
			b.stop(nodeA)
			b.probeInVain(FastFailoverSilence, nodeB)
			b.restart(nodeA)
			b.run(second)
			b.markInSync(nodeB, nodeA)
			b.closeGate(nodeB)
			b.stop(nodeB)
			b.probeInVain(FastFailoverSilence, nodeA)
		}},
		"fast-cable-cut": {ModeWitness, func(b *harness) {
			b.partition(nodeA, nodeB)
			b.probeInVain(FastFailoverSilence, nodeA, nodeB)
			b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
			b.probeInVain(300*time.Millisecond, nodeB)
		}},
		"fast-false-alarm": {ModeWitness, func(b *harness) {
			b.partition(nodeA, nodeB)
			b.partition(nodeA, witness1)
			b.probeInVain(FastFailoverSilence, nodeA, nodeB)
			b.feed(nodeA, OutputGated{Guest: "web", Epoch: 1, Request: 1})
			b.reconnect(nodeA, nodeB)
			b.reconnect(nodeA, witness1)
			b.run(second)
			b.markInSync(nodeB, nodeA)
			b.closeGate(nodeB)
			b.stop(nodeB)
			b.probeInVain(3*second, nodeA)
		}},
		"fast-gate-open-at-witness-only": {ModeWitness, func(b *harness) {
			b.partition(nodeA, nodeB)
			b.feed(nodeA, OutputGated{Guest: "web", Epoch: 1, Request: 1})
			b.stop(nodeA)
			b.probeInVain(3*second, nodeB)
		}},
		"fast-bias": {ModePreferredNode, func(b *harness) {
			b.stop(nodeA)
			b.probeInVain(FastFailoverSilence, nodeB)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			runGolden(t, name, scenario.mode, func(b *harness) {
				b.addGatedGuest()
				b.log.Reset()
				scenario.play(b)
			})
		})
	}
}

func TestWitnessJudgesAFastClaim(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*GuestRecord)
		silent time.Duration
		force  bool
		want   LeaseVerdict
	}{
		"gated and silent": {func(*GuestRecord) {}, witnessSilence, false, ""},
		"heard just now":   {func(*GuestRecord) {}, witnessSilence - 1, false, LeaseAlive},
		"not gated":        {func(r *GuestRecord) { r.Gated = false }, time.Hour, false, NoFastFailover},
		"outdated":         {func(r *GuestRecord) { r.Gated, r.Outdated = false, true }, second, false, ReplicaOutdated},
		"stopped":          {func(r *GuestRecord) { r.Run = false }, second, false, Stopped},
		"another arbiter":  {func(r *GuestRecord) { r.Arbiter = "" }, second, false, VerdictOwnerLacksTiebreaker},
		"a promotion":      {func(*GuestRecord) {}, second, true, LeaseAlive},
	} {
		r := GuestRecord{Guest: "web", Epoch: 1, Rev: 1, Owner: nodeA, Standby: nodeB, Arbiter: witness1, Run: true, Level: LevelFT, Gated: true}
		c.change(&r)
		v := newVoter(witness1, 1, DefaultLeaseTiming(), 0, nil)
		v.now = Time(second)
		v.grantRenewal(nodeA, r)
		v.now += Time(c.silent)
		if got, why := v.claimRefusal(v.find("web"), nodeB, 2, c.force, true, false); got != c.want {
			t.Errorf("%s: %q (%s), want %q", name, got, why, c.want)
		}
	}
}

func TestWhatEndsGated(t *testing.T) {
	for name, end := range map[string]func(*harness){
		"a request":     func(b *harness) { b.feed(nodeA, OutputGated{Guest: "web", Epoch: 1}) },
		"a resync":      func(b *harness) { b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1}); b.markInSync(nodeA, nodeB) },
		"a switchover":  func(b *harness) { b.feed(nodeA, Switchover{Guest: "web"}); b.markInSync(nodeB, nodeA) },
		"a restart":     func(b *harness) { b.restart(nodeA) },
		"another level": func(b *harness) { b.feed(nodeA, SetLevel{Guest: "web", Level: LevelResume}); b.closeGate(nodeA) },
		"an early report": func(b *harness) {
			b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
			b.closeGate(nodeA)
			b.markInSync(nodeA, nodeB)
		},
		"the mode fence": func(b *harness) {
			b.feed(nodeA, SetCluster{Cluster: ClusterConfig{Gen: 2, Nodes: b.cluster[nodeA].Nodes, Mode: ModeFence}})
		},
		"a restart of all": func(b *harness) { b.stop(nodeA); b.restart(nodeB); b.restart(witness1) },
	} {
		b := newHarness(t, ModeWitness)
		if b.addGatedGuest(); b.obstacle(nodeA) != "" || b.obstacle(nodeB) != "" {
			t.Fatalf("no fast failover: %q, %q", b.obstacle(nodeA), b.obstacle(nodeB))
		}
		end(b)
		b.run(second)
		if b.core[nodeB].find("web").rec.Gated || b.witness.find("web").rec.Gated && name != "the mode fence" || b.obstacle(nodeB) == "" {
			t.Errorf("%s leaves the guest gated", name)
		}
	}
}

func TestRestartedGranterLearnsGatedAgain(t *testing.T) {
	for _, id := range []NodeID{nodeB, witness1} {
		b := newHarness(t, ModeWitness)
		b.addGatedGuest()
		b.restart(id)
		b.feed(nodeB, StandbyReplicaReport{Guest: "web", Ready: true, Epoch: 1})
		b.run(second)
		b.stop(nodeA)
		b.probeInVain(FastFailoverSilence, nodeB)
		if got, _ := last[TakeOver](b, nodeB); !got.Fast {
			t.Errorf("after a restart of %s: %+v\n%s", id, got, b.log.String())
		}
	}
}

func TestWhenTheGateMayOpen(t *testing.T) {
	b := newHarness(t, ModeWitness)
	answered := func() uint64 { a, _ := last[OutputMayOpen](b, nodeA); return a.Request }
	expect := func(want uint64, when string) {
		t.Helper()
		if got := answered(); got != want {
			t.Fatalf("%s, the last answer is to request %d, want %d", when, got, want)
		}
	}
	isolate := func(cut bool) { b.setCut(nodeA, nodeB, cut); b.setCut(nodeA, witness1, cut) }
	b.addProtectedGuest()
	isolate(true)
	b.feed(nodeA, SetLevel{Guest: "web", Level: LevelFT})
	b.feed(nodeA, OutputGated{Guest: "web", Epoch: 1, Request: 1})
	expect(1, "if the guest was never gated")

	b.feed(nodeA, OutputGated{Guest: "web", Epoch: 1, Gated: true})
	b.feed(nodeA, OutputGated{Guest: "web", Epoch: 1, Request: 2})
	expect(1, "while no granter answers")
	b.feed(nodeA, OutputGated{Guest: "web", Epoch: 1, Gated: true})
	isolate(false)
	b.run(second)
	expect(1, "after the request was canceled")

	b.storeFails[nodeA] = true
	b.feed(nodeA, OutputGated{Guest: "web", Epoch: 1, Request: 3})
	expect(1, "while the store fails")
	b.storeFails[nodeA] = false
	b.run(second)
	expect(3, "when the store works again")

	b.closeGate(nodeA)
	isolate(true)
	b.restart(nodeA)
	b.feed(nodeA, OutputGated{Guest: "web", Epoch: 1, Request: 4})
	expect(3, "after a restart")
	b.setCut(nodeA, witness1, false)
	b.run(second)
	expect(4, "when the witness alone has answered")
}

func TestOnlyAFreshSilenceCounts(t *testing.T) {
	for name, c := range map[string]struct {
		play func(*harness)
		want bool
	}{
		"repeated":  {func(b *harness) { b.probeInVain(second, nodeB) }, true},
		"too short": {func(b *harness) { b.run(second); b.probeInVain(FastFailoverSilence-1, nodeB) }, false},
		"stale":     {func(b *harness) { b.feed(nodeB, PeerKernelSilent{For: second}); b.run(second) }, false},
		"ended": {func(b *harness) {
			b.now += Time(KernelProbeInterval)
			b.feed(nodeB, PeerKernelSilent{For: second})
			b.feed(nodeB, PeerKernelSilent{})
			b.now += Time(FastFailoverSilence - KernelProbeInterval)
			b.feed(nodeB, Tick{})
		}, false},
		"none, as for a slow agent": {func(b *harness) { b.run(2 * second) }, false},
	} {
		b := newHarness(t, ModeWitness)
		b.addGatedGuest()
		b.feed(nodeA, WitnessLink{Up: true}) // a last heartbeat
		b.stop(nodeA)
		c.play(b)
		if _, got := last[TakeOver](b, nodeB); got != c.want {
			t.Errorf("%s: failover %t", name, got)
		}
	}
}

// A witness of an older release ignores Fast, so its agreement says nothing about its record.
func TestEarlyPromiseNeedsAnEcho(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addGatedGuest()
	b.stop(nodeA)
	b.stop(witness1)
	b.probeInVain(FastFailoverSilence, nodeB)
	for _, echo := range []bool{false, true} {
		b.feed(nodeB, Received{Message: FailoverPreVoteReply{
			From: witness1, FromBoot: 1, Boot: 1, Seq: b.core[nodeB].seq, Guest: "web", Epoch: 2, Would: true, Fast: echo,
		}})
		if r := b.disk[nodeB]["web"]; (r.Promised != 0) != echo || r.PromisedEarly != echo {
			t.Errorf("echo %t: %+v", echo, r)
		}
	}
}

func TestRestartedStandbyFinishesAFastFailover(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addGatedGuest()
	b.stop(nodeA)
	b.storeFails[witness1] = true
	b.probeInVain(FastFailoverSilence, nodeB)
	b.restart(nodeB)
	b.storeFails[witness1] = false
	b.run(300 * time.Millisecond)
	if got, _ := last[TakeOver](b, nodeB); !got.Fast {
		t.Errorf("%+v\n%s", got, b.log.String())
	}
}

func TestPauseAfterAFalseAlarm(t *testing.T) {
	b := newHarness(t, ModePreferredNode)
	b.addGatedGuest()
	b.partition(nodeA, nodeB)
	b.probeInVain(FastFailoverSilence, nodeB)
	b.reconnect(nodeA, nodeB)
	b.run(second)
	b.markInSync(nodeB, nodeA)
	b.feed(nodeB, Switchover{Guest: "web"})
	b.run(second)
	b.markInSync(nodeA, nodeB)
	b.closeGate(nodeA)
	if !strings.Contains(b.obstacle(nodeA), "false alarm") || b.obstacle(nodeB) == "" {
		t.Errorf("back on the first node: %q, %q", b.obstacle(nodeA), b.obstacle(nodeB))
	}
	b.now += Time(FastFailoverPause)
	if b.run(second); b.obstacle(nodeA) != "" || b.obstacle(nodeB) != "" {
		t.Errorf("after the pause: %q, %q", b.obstacle(nodeA), b.obstacle(nodeB))
	}
}

// A witness drops a connection that carries more than 200 messages a second.
func TestCableCutKeepsTheWitnessRateLow(t *testing.T) {
	b := newHarness(t, ModeWitness)
	for i := range 20 {
		id := GuestID(fmt.Sprint("guest", i))
		b.feed(nodeA, AddGuest{Record: GuestRecord{Guest: id, Run: true, Level: LevelFT}})
		b.feed(nodeB, StandbyReplicaReport{Guest: id, Ready: true, Epoch: 1})
		b.feed(nodeA, ReplicaState{Guest: id, Epoch: 1, InSync: true})
		b.feed(nodeA, OutputGated{Guest: id, Epoch: 1, Gated: true})
	}
	b.run(second)
	clear(b.actions)
	b.partition(nodeA, nodeB)
	b.probeInVain(second, nodeA, nodeA, nodeB, nodeB)
	for id, limit := range map[NodeID]int{nodeA: 50, nodeB: 20*5 + 5} {
		n := 0
		for _, a := range b.actions[id] {
			if send, ok := a.(Send); ok && send.To == witness1 {
				n++
			}
		}
		if n > limit || n < limit/2 {
			t.Errorf("%s sends the witness %d messages in a second, want about %d", id, n, limit)
		}
	}
}

// An owner gives up the replica of any ft guest after FastFailoverSilence, and an idle link is quiet for longer than that.
func TestOwnerDrawsAnAnswerIfOnlyProbesAreLost(t *testing.T) {
	for level, want := range map[ProtectionLevel]bool{LevelFT: true, LevelResume: false} {
		b := newHarness(t, ModeWitness)
		b.addProtectedGuest()
		b.feed(nodeA, SetLevel{Guest: "web", Level: level})
		b.run(second)
		b.feed(nodeA, WitnessLink{Up: true}) // the next regular heartbeat is a whole interval away
		b.probeInVain(FastFailoverSilence, nodeA)
		if got := b.now-b.core[nodeA].contact(nodeB).lastSeen < Time(FastFailoverSilence); got != want {
			t.Errorf("level %v without fast failover: the owner has heard its peer during the silence: %t", level, got)
		}
	}
}

func TestNewOwnerNamesTheFalseAlarm(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addGatedGuest()
	b.partition(nodeA, nodeB)
	b.partition(nodeA, witness1)
	b.probeInVain(FastFailoverSilence, nodeB)
	b.reconnect(nodeA, nodeB)
	b.reconnect(nodeA, witness1)
	b.run(second)
	b.markInSync(nodeB, nodeA)
	b.closeGate(nodeB)
	if got := b.obstacle(nodeB); !strings.Contains(got, "false alarm") || strings.Contains(got, "release") {
		t.Errorf("the new owner says: %q", got)
	}
}

// After an ordinary failover, the gate of the frozen copy still holds output that its successor has rolled back.
func TestGateStaysClosedWithoutALease(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addGatedGuest()
	b.restart(nodeA)
	b.run(second)
	b.partition(nodeA, nodeB)
	b.partition(nodeA, witness1)
	b.run(10 * second)

	b.feed(nodeA, OutputGated{Guest: "web", Epoch: 1, Request: 1})
	answer, _ := last[OutputMayOpen](b, nodeA)
	if answer.Request != 0 {
		t.Errorf("the gate may open\n%s", b.log.String())
	}
}
