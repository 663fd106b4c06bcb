package scheduler

import (
	"testing"
	"time"

	"vmctl/ha/golden"
)

func withFailback(p *RecoveryPolicy) { p.Failback = FailbackWhenSynced }

// TestDecisions runs short scenarios and compares every decision with the golden logs in testdata.
func TestDecisions(t *testing.T) {
	for name, play := range map[string]func(b *harness){
		"priority": func(b *harness) {
			b.addPeerGuest("batch", priority(-5))
			b.addPeerGuest("db", priority(10))
			b.addPeerGuest("web", nil)
			b.peerDies()
			b.takeOver("batch", "web", "db")
			b.run(5 * second)
		},
		"after": func(b *harness) {
			b.addPeerGuest("web", after("db", "cache"))
			b.addPeerGuest("cache", nil)
			b.addPeerGuest("db", nil)
			b.peerDies()
			b.takeOver("web", "cache", "db")
			b.run(3 * second)
		},
		"after-on-peer": func(b *harness) {
			b.addPeerGuest("db", nil)
			b.addPeerGuest("web", after("db"))
			b.takeOver("web") // a switchover: the peer is up
			b.run(2 * second)
		},
		"priority-of-waiting-guests": func(b *harness) {
			b.addPeerGuest("db", priority(-1))
			b.addPeerGuest("web", func(p *RecoveryPolicy) { p.Priority, p.After = 100, []string{"db"} })
			b.addPeerGuest("mid", priority(50))
			b.peerDies()
			b.takeOver("mid", "web", "db")
			b.run(5 * second)
		},
		"higher-priority-never-starts": func(b *harness) {
			b.addPeerGuest("db", priority(10))
			b.addPeerGuest("web", nil)
			b.peerDies()
			b.takeOver("web")
			b.run(4 * second)
		},
		"dependency-timeout": func(b *harness) {
			b.addPeerGuest("db", nil)
			b.addPeerGuest("web", after("db"))
			b.peerDies()
			b.takeOver("web")
			b.run(125 * second)
		},
		"dependency-cycle": func(b *harness) {
			b.addPeerGuest("egg", after("hen"))
			b.addPeerGuest("hen", after("egg"))
			b.peerDies()
			b.takeOver("egg", "hen")
			b.run(3 * second)
		},
		"fails-on-every-start": func(b *harness) {
			b.addPeerGuest("db", nil)
			b.addPeerGuest("web", after("db"))
			b.fails["db"] = "QEMU failed to start"
			b.peerDies()
			b.takeOver("db", "web")
			b.run(60 * second)
			b.logf("-- the user starts db")
			b.fails["db"] = ""
			b.feed(UserRequestedStart{ID: "db"})
			b.run(3 * second)
		},
		"cannot-be-resumed": func(b *harness) {
			b.addPeerGuest("db", nil)
			b.fails["db"] = "resume: wrong machine"
			b.peerDies()
			b.takeOver("db")
			b.run(4 * second)
		},
		"crash-after-resume": func(b *harness) {
			b.addPeerGuest("db", nil)
			b.peerDies()
			b.takeOver("db")
			b.run(2 * second)
			b.logf("-- db panics: the start counts as failed")
			b.guests["db"].Running = false
			b.report("db")
			b.feed(StartFailed{ID: "db", Method: Resume, Reason: "it panicked after 1 s"})
			b.run(15 * second)
			b.logf("-- db crashes: its restart policy applies")
			b.change("db", func(g *GuestStateReport) { g.Running = false })
			b.feed(GuestExited{ID: "db"})
			b.run(2 * second)
		},
		"restart-and-leave": func(b *harness) {
			b.addPeerGuest("db", func(p *RecoveryPolicy) { p.Action = Restart })
			b.addPeerGuest("app", func(p *RecoveryPolicy) { p.Action = LeaveStopped })
			b.addPeerGuest("web", after("app"))
			b.peerDies()
			b.takeOver("db", "app", "web")
			b.run(5 * second)
			b.logf("-- the user starts app")
			b.feed(UserRequestedStart{ID: "app"})
			b.run(3 * second)
		},
		"switchover": func(b *harness) {
			b.addPeerGuest("db", func(p *RecoveryPolicy) { p.Action = Restart })
			b.addPeerGuest("app", func(p *RecoveryPolicy) { p.Action = LeaveStopped })
			b.takeOver("db", "app")
			b.run(2 * second)
		},
		"manual-start-does-not-wait": func(b *harness) {
			b.addPeerGuest("db", nil)
			b.addPeerGuest("web", after("db"))
			b.peerDies()
			b.takeOver("web")
			b.run(3 * second)
			b.logf("-- the user starts web")
			b.feed(UserRequestedStart{ID: "web"})
			b.run(3 * second)
		},
		"own-guests-after-a-boot": func(b *harness) {
			b.guests["db"] = &GuestStateReport{ID: "db", Name: "db", Policy: policy(priority(1)), Run: true, Mine: true, Epoch: 3, Looking: true}
			b.guests["run"] = &GuestStateReport{ID: "run", Name: "run", Policy: policy(nil), Run: true, Mine: true, Epoch: 3, Looking: true}
			b.guests["web"] = &GuestStateReport{ID: "web", Name: "web", Policy: policy(after("db")), Run: true, Mine: true, Epoch: 1, Looking: true}
			b.guests["bad"] = &GuestStateReport{
				ID: "bad", Name: "bad", Policy: policy(nil), Run: true, Mine: true, Epoch: 1, Looking: true, GaveUp: "bad failed 3 times",
			}
			for _, id := range []string{"bad", "db", "run", "web"} {
				b.change(id, func(*GuestStateReport) {})
			}
			b.logf("-- web and bad: not running here; run: adopted")
			b.change("web", func(g *GuestStateReport) { g.Looking = false })
			b.change("bad", func(g *GuestStateReport) { g.Looking = false })
			b.change("run", func(g *GuestStateReport) { g.Looking, g.Running = false, true })
			b.run(second)
			b.change("db", func(g *GuestStateReport) { g.Looking = false })
			b.run(4 * second)
			b.logf("-- the user stops bad, then starts it")
			b.change("bad", func(g *GuestStateReport) { g.Run = false })
			b.feed(UserRequestedStart{ID: "bad"})
			b.change("bad", func(g *GuestStateReport) { g.Run = true })
			b.run(3 * second)
		},
		"failback": func(b *harness) {
			b.addPeerGuest("one", withFailback)
			b.addPeerGuest("two", withFailback)
			b.addPeerGuest("stays", nil)
			b.peerDies()
			b.takeOver("one", "two", "stays")
			b.run(5 * second)
			b.changePeer(func(p *PeerNodeStateReport) { p.Up, p.Maintenance = true, true })
			b.run(second)
			b.changePeer(func(p *PeerNodeStateReport) { p.Maintenance = false })
			for _, name := range []string{"one", "two", "stays"} {
				b.change(name, func(g *GuestStateReport) { g.Synced = true })
			}
			b.run(30 * second)
			b.logf("-- an alarm is raised and cleared: the settling time restarts")
			b.feed(LocalNodeAlarmReport{Alarm: "the witness is unreachable"})
			b.run(second)
			b.feed(LocalNodeAlarmReport{})
			b.run(70 * second)
		},
		"failback-held": func(b *harness) {
			b.addPeerGuest("one", withFailback)
			b.peerDies()
			b.takeOver("one")
			b.run(2 * second)
			b.feed(LocalNodeAlarmReport{Hold: "the hosts' systems are being upgraded"})
			b.changePeer(func(p *PeerNodeStateReport) { p.Up = true })
			b.change("one", func(g *GuestStateReport) { g.Synced = true })
			b.run(10 * time.Minute)
			b.feed(LocalNodeAlarmReport{})
			b.run(70 * second)
		},
		"failback-fails": func(b *harness) {
			b.addPeerGuest("one", withFailback)
			b.failbackErr = "its final checkpoint was refused"
			b.peerDies()
			b.takeOver("one")
			b.run(2 * second)
			b.changePeer(func(p *PeerNodeStateReport) { p.Up = true })
			b.change("one", func(g *GuestStateReport) { g.Synced = true })
			b.run(6 * time.Minute)
			b.failbackErr = ""
			b.run(10 * time.Minute)
		},
		"home-node-fails-again": func(b *harness) {
			b.addPeerGuest("one", withFailback)
			for range 3 {
				b.peerDies()
				b.takeOver("one")
				b.run(2 * second)
				b.changePeer(func(p *PeerNodeStateReport) { p.Up = true })
				b.change("one", func(g *GuestStateReport) { g.Synced = true })
				b.run(5 * time.Minute)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			b := newHarness(t)
			play(b)
			golden.Compare(t, name+".golden", b.log.String())
		})
	}
}
