//go:build long

package grown

import (
	"context"
	"flag"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/store/seedtest"
)

// TestFiveHostsTwelveGuests cuts the power of two hosts in turn. Their guests must spread over the
// others without a reboot, and be protected again.
func TestFiveHostsTwelveGuests(t *testing.T) {
	c := newCluster(t, 5)
	c.fakeLoads(0, 0, 0, 0, 0) // each node samples this machine's load at another time, which would decide the placement
	c.run(c.A, "cluster set --reprotect-after 5s")
	c.startShop(c.A)
	for i, name := range strings.Split("aabbbccddee", "") {
		c.startFirmwareGuest(c.Node(name), fmt.Sprint("guest", i), "resume")
	}
	for _, failed := range []*lab.Host{c.A, c.B} {
		c.waitForEtcd()
		before := c.waitProtected()
		c.powerCut(failed)
		destinations := map[string]bool{}
		for name, v := range c.waitProtected() {
			if was := before[name]; was.Owner == failed.Name {
				if destinations[v.Owner] = true; v.Booted || v.Owner != was.Replica.Node {
					t.Errorf("%s runs on %s (booted: %v), but its replica was on %s", name, v.Owner, v.Booted, was.Replica.Node)
				}
			} else if v.PID != was.PID {
				t.Errorf("%s was disturbed, although its owner %s has not failed", name, was.Owner)
			}
		}
		if len(destinations) < 2 {
			t.Errorf("all guests of %s went to %v", failed.Name, destinations)
		}
	}
	c.powerOn(c.A, c.B)
	c.waitTidy()
	c.removeAllGuests()
}

// TestWithoutEtcd checks that guests stop, start and fail over while no etcd member answers, and that
// `cluster rebuild` restores the rest.
func TestWithoutEtcd(t *testing.T) {
	c := newCluster(t, 3)
	c.startShop(c.A)
	c.startFirmwareGuest(c.B, "till", "restart")
	owner, replica := c.shopHosts()
	if members := c.signalEtcd(syscall.SIGSTOP); members != 3 { // the agents would restart killed members
		t.Fatalf("etcd has %d members", members)
	}
	c.expectRefusal(c.B, "vm create other --memory 32M --disk size=16M", "etcd is unavailable")
	c.run(c.Node("c"), "vm kill till")
	c.run(c.Node("c"), "vm start till")
	c.waitProtectedButForEtcd()
	c.expectShopOn(replica, c.powerCut(owner))
	c.expectRefusal(replica, "cluster rebuild", "--confirm-off")
	c.run(replica, "cluster rebuild --confirm-off "+owner.Name)
	c.powerOn(owner)
	c.waitForEtcd()
	c.expectRefusal(owner, "vm create till --memory 32M --disk size=16M", "exists")
	c.startFirmwareGuest(owner, "other", "restart")
	c.waitProtected()
}

// TestSitePowerCut checks that guests start after all hosts have lost power, although etcd has lost its data.
func TestSitePowerCut(t *testing.T) {
	c := newCluster(t, 3)
	for _, h := range c.Nodes() {
		c.startFirmwareGuest(h, "on-"+h.Name, "restart")
	}
	c.waitProtected()
	for _, h := range c.Nodes() {
		c.powerCut(h)
		c.must(h.DeleteEtcdData())
	}
	c.powerOn(c.Nodes()...)
	c.waitProtectedButForEtcd()
	c.run(c.B, "cluster rebuild")
	c.waitForEtcd()
	c.waitProtected()
}

// waitProtectedButForEtcd waits until every node reports that all guests would fail over, and that etcd is missing.
func (c *cluster) waitProtectedButForEtcd() {
	c.t.Helper()
	_, err := c.WaitUntilProtected(c.t.Context(), c.guests, patience)
	c.must(err)
	c.eventually(func() error {
		views, err := c.agreedViews()
		for _, view := range views {
			if view.Protected || len(view.Risks) > 0 || !strings.Contains(view.Summary, "etcd has no quorum") {
				return fmt.Errorf("%s reports: %s", view.Node.Name, view.Summary)
			}
		}
		return err
	})
}

// TestPromoteOnAFormerReplica cuts off the replica's host until the guest has another replica. Its
// outdated knowledge must not let an operator start the guest a second time.
func TestPromoteOnAFormerReplica(t *testing.T) {
	c := newCluster(t, 4)
	c.run(c.A, "cluster set --reprotect-after 5s")
	c.startShop(c.A)
	owner, former := c.shopHosts()
	c.must(former.UnplugNetwork(t.Context()))
	c.apart = former
	c.eventually(func() error {
		v, err := owner.GetTestGuest(t.Context())
		if err == nil && (lab.ReplicaSynced(v) != nil || v.Replica.Node == former.Name) {
			err = fmt.Errorf("the replica is %+v", v.Replica)
		}
		return err
	})
	_, replica := c.shopHosts()
	c.expectShopOn(replica, c.powerCut(owner))
	for _, confirmation := range []string{"", " --confirm-off a,b,c,d"} {
		c.expectRefusal(former, "ha promote shop --confirm-peer-off"+confirmation, "may have changed its pair")
	}
	c.must(former.PlugNetwork(t.Context()))
	c.apart = nil
	c.powerOn(owner)
	c.waitTidy()
}

// BenchmarkFailover measures the time from a power cut to the guest's first packet from another host.
func BenchmarkFailover(b *testing.B) {
	for _, setup := range []string{"pair", "cluster", "cluster-without-etcd"} {
		b.Run(setup, func(b *testing.B) {
			var c *cluster
			if setup == "pair" {
				c = newLab(b, 2)
				c.must(c.FormCluster(b.Context()))
			} else {
				c = newCluster(b, 3)
			}
			c.startShop(c.A)
			if setup == "cluster-without-etcd" {
				for _, h := range c.Nodes() { // a member without data exits whenever its agent restarts it
					c.must(h.DeleteEtcdData())
				}
				c.signalEtcd(syscall.SIGKILL)
			}
			var total time.Duration
			for b.Loop() {
				owner, replica := c.shopHosts()
				_, err := owner.WaitForGuestState(b.Context(), patience, lab.StandbyQEMUReady)
				c.must(err)
				if setup == "cluster-without-etcd" {
					c.expectRefusal(owner, "cluster set --reprotect-after 1m", "etcd is unavailable")
				}
				total += c.expectShopOn(replica, c.powerCut(owner))
				c.powerOn(owner)
				time.Sleep(11 * time.Second) // an earlier second failover would count as a failed recovery
			}
			b.ReportMetric(total.Seconds()/float64(b.N), "s/failover")
		})
	}
}

// TestFastFailoverOnThreeHosts cuts the owner's power twice, with a change of pair in between. The third host votes.
func TestFastFailoverOnThreeHosts(t *testing.T) {
	const lease = 24 * time.Second // a failover within half of it cannot have waited for it
	c := newCluster(t, 3)
	c.run(c.A, "ha timing "+lease.String())
	c.startShop(c.A)
	c.run(c.A, "vm set "+lab.GuestName+" --protection ft --fast-failover")
	for round := range 2 {
		owner, replica := c.shopHosts()
		if round == 1 {
			for _, h := range c.Nodes() {
				if h != owner && h != replica {
					c.runSoon(owner, "vm set "+lab.GuestName+" --replica-on "+h.Name)
					c.expectOutput(owner, "vm show "+lab.GuestName, "on "+h.Name+", synced")
					replica = h
					break
				}
			}
		}
		_, err := owner.WaitForGuestState(t.Context(), patience, lab.FastFailoverInForce)
		c.must(err)
		cut := time.Now()
		c.must(owner.PowerCut(t.Context()))
		if took := c.expectShopOn(replica, cut); took > lease/2 {
			t.Errorf("failover %d took %v, so it has waited for the lease", round+1, took)
		}
		c.expectOutput(replica, "events", "fast-failover")
		c.must(owner.PowerOn(t.Context()))
		c.waitForEtcd()
	}
}

// TestFirstAnswerOfAReturnedHost asks a host as soon as its agent listens. It must neither report the others
// as unreachable, nor serve a command for a guest that has failed over.
func TestFirstAnswerOfAReturnedHost(t *testing.T) {
	c, ctx := newCluster(t, 3), t.Context()
	returned := c.Node("c")
	c.startFirmwareGuest(returned, "till", "restart")
	replica := c.waitProtected()["till"].Replica.Node
	c.lose(returned)
	c.waitFailedOver("till", returned)
	c.must(returned.PlugNetwork(ctx))
	c.must(returned.StartAgentNoWait())
	first, err := returned.API().Status(ctx)
	for deadline := time.Now().Add(patience); err != nil && time.Now().Before(deadline); {
		first, err = returned.API().Status(ctx)
	}
	c.must(err)
	for _, m := range first.Cluster.Members {
		if !m.Reachable {
			t.Errorf("%s is reported as unreachable", m.Name)
		}
	}
	if owner := first.VMs[0].Owner; owner != replica {
		t.Errorf("the guest's owner is reported as %q, but it has failed over to %s", owner, replica)
	}
}

var chaosRounds = flag.Int("rounds", 8, "how many rounds of faults TestChaos injects")

// TestChaos combines random faults of four hosts with moves of guests and replicas. No guest may run
// twice or lose an acknowledged write. After each round the faults end, and all guests must be protected
// again without an operator.
func TestChaos(t *testing.T) {
	c, ctx, random := newCluster(t, 4), t.Context(), seedtest.NewRand()
	c.run(c.A, "cluster set --reprotect-after 5s")
	c.startShop(c.A)
	c.startWriter(c.B, "till")
	c.startFirmwareGuest(c.Node("c"), "scale", "resume")
	names := []string{lab.GuestName, "till", "scale"}
	try := func(h *lab.Host, command string) string { // the faults may well defeat a command
		limited, cancel := context.WithTimeout(ctx, 20*time.Second)
		defer cancel()
		_, err := h.RunVmctl(limited, strings.Fields(command)...)
		return fmt.Sprintf("%s: %v", command, err)
	}
	faults := []func(h, other *lab.Host) string{
		func(h, _ *lab.Host) string { c.powerCut(h); return "power cut" },
		func(h, _ *lab.Host) string { c.must(h.KillAgent()); return "agent killed" },
		func(h, _ *lab.Host) string { c.must(h.UnplugNetwork(ctx)); return "unplugged" },
		func(h, other *lab.Host) string {
			c.must(c.Partition(ctx, h, other))
			return "cut off from " + other.Name
		},
		func(h, other *lab.Host) string { c.must(h.DropPacketsFrom(ctx, other)); return "deaf to " + other.Name },
		func(h, other *lab.Host) string {
			return try(h, "migrate "+names[random.IntN(len(names))]+" --to "+other.Name)
		},
		func(h, other *lab.Host) string {
			return try(h, "vm set "+names[random.IntN(len(names))]+" --replica-on "+other.Name)
		},
	}
	for round := range *chaosRounds {
		c.waitProtected()
		for range 3 {
			if live := c.LiveNodes(); len(live) > 1 {
				order := random.Perm(len(live))
				h := live[order[0]]
				t.Logf("round %d, %s, %s: %s", round, time.Now().Format(time.TimeOnly), h.Name, faults[random.IntN(len(faults))](h, live[order[1]]))
			}
			time.Sleep(time.Duration(random.Int64N(int64(8 * time.Second))))
		}
		c.must(c.HealFaults(ctx))
		for _, h := range c.Nodes() {
			if h.HasAgentExited() {
				c.must(h.PowerOn(ctx))
			}
		}
	}
	owner, _ := c.shopHosts()
	_, err := c.WaitForGuestResponse(ctx, patience)
	c.must(err)
	_, err = owner.VerifyRunningGuestDisks(ctx, c.shop.UUID)
	c.must(err)
	c.expectNoWriteLost("till", writerLogs{})
	c.removeAllGuests()
}
