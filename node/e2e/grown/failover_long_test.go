//go:build long

package grown

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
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
	c.waitProtected()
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
	c.waitProtected()
	c.run(c.B, "cluster rebuild")
	c.waitForEtcd()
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
