package grown

import (
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// The scenarios of this file are in `make test`. They use guests without an operating system, and wait for etcd's third
// member, which takes ten seconds, only before a step that needs it.

// TestGrowLoseAHostAndShrink takes a pair to three hosts, loses the third, and makes the survivors a pair again.
// A guest writes to its disk all the time, and must lose no acknowledged write.
func TestGrowLoseAHostAndShrink(t *testing.T) {
	c, third := newPairWithSpare(t)
	step, logs := c.stepLogger(), writerLogs{}
	c.startWriter(c.A, "till")
	till := c.waitForPair("till", c.A, c.B)
	c.waitForWrite(c.A, till.UUID, logs)
	for _, command := range []string{"cluster shrink", "cluster rebuild", "cluster set --reprotect-after 5s"} {
		c.expectRefusal(c.A, command, "has not grown")
	}
	c.expectRefusal(c.A, "cluster remove b", "a pair can remove only a host that is off")

	step("grow")
	c.run(c.A, "cluster grow")
	c.waitForMembers("a b", "a")
	c.waitNoticed()
	c.must(third.JoinVia(t.Context(), c.B))
	if v := c.waitForPair("till", c.A, c.B); v.PID != till.PID {
		t.Fatalf("the growth has restarted the guest: %+v", v)
	}
	c.run(third, "cluster set --reprotect-after 5s")
	c.expectRefusal(c.A, "cluster shrink", "it has 3 nodes")
	c.expectRefusal(c.A, "ha fence-check", "a grown cluster uses none")

	step("place an owner")
	c.waitForPlacement(`{"name": "scale", "memory": "32M", "protection": {"level": "restart", "replica_on": "c"}}`, c.B)
	c.run(c.A, "vm create scale --memory 32M --disk 16M --protection restart --replica-on c --start")
	c.guests++
	scale := c.waitForPair("scale", c.B, third)
	c.expectRefusal(third, "--node c vm create till --memory 32M --disk 16M", "exists")

	step("migrate to the third host")
	c.run(c.B, "migrate till --to c")
	c.waitForPair("till", third, c.A)
	c.waitForWrite(third, till.UUID, logs)
	c.eventually(func() error { return c.B.CheckHasNoCopyOf(t.Context(), till.UUID) })
	if boots, _ := logs.collect(c.Nodes(), till.UUID); boots != 1 {
		t.Fatalf("the guest has booted %d times", boots)
	}
	step("wait for etcd")
	c.waitForMembers("a b c", "a b c")

	step("lose the owner of one guest and the replica of the other")
	c.waitProtected()
	c.powerCut(third)
	logs.collect(c.Nodes(), till.UUID)
	c.waitForPair("till", c.A, c.B)
	if v := c.waitForPair("scale", c.B, c.A); v.PID != scale.PID {
		t.Fatalf("the new replica has restarted the guest: %+v", v)
	}
	c.run(c.B, "vm verify till")

	step("remove the lost host")
	c.expectRefusal(c.A, "cluster remove c", "--confirm-off")
	c.expectRefusal(c.A, "cluster remove b --confirm-off", "it answers")
	c.expectRefusal(c.A, "cluster rebuild", "node c does not answer")
	c.run(c.A, "cluster remove c --confirm-off")
	c.waitForEtcd()

	step("lose etcd, and rebuild it on the other host")
	view, err := c.A.API().Cluster(t.Context())
	c.must(err)
	former, next := c.A, c.B
	if view.Etcd.Members[0] == c.B.Name { // the leader stays, and a busy machine may have caused an election
		former, next = c.B, c.A
	}
	c.waitForMembers("a b", former.Name)
	c.must(former.DeleteEtcdData())
	c.signalEtcd(syscall.SIGKILL)
	c.run(next, "cluster rebuild")
	c.waitForMembers("a b", next.Name)
	c.runSoon(former, "vm rename scale door") // this needs the guest's entry in the new etcd

	step("shrink")
	c.run(c.A, "cluster shrink")
	c.waitForMembers("a b", "")
	c.eventually(func() error {
		if members := c.signalEtcd(0); members > 0 {
			return fmt.Errorf("the pair still runs %d etcd members", members)
		}
		return nil
	})
	if v := c.waitForPair("door", c.B, c.A); v.PID != scale.PID {
		t.Fatalf("the guest was restarted: %+v", v)
	}
	c.expectNoWriteLost("till", logs)

	step("fail over in the pair")
	c.waitProtected()
	c.powerCut(c.B)
	c.waitFailedOver("door", c.B)
}

// TestRemoveALiveHost gives the third host a replica and then a guest, and takes both back by removing the host.
func TestRemoveALiveHost(t *testing.T) {
	c, third := newPairWithSpare(t)
	step := c.stepLogger()
	c.run(c.A, "cluster grow")
	c.waitForEtcd()
	c.startFirmwareGuest(c.A, "till", "resume")
	c.must(third.JoinVia(t.Context(), c.A))
	till := c.waitForPair("till", c.A, c.B)

	step("place a replica")
	c.waitForPlacement(`{"name": "scale", "memory": "32M", "protection": {"level": "restart", "replica_on": "b"}}`, third)
	c.startFirmwareGuest(c.A, "scale", "resume")
	scale := c.waitForPair("scale", c.A, third) // an owner's guests spread over the hosts

	step("drain")
	c.run(c.B, "migrate scale")
	c.waitForPair("scale", third, c.A)
	c.expectRefusal(c.A, "cluster remove c", "must be in maintenance and own no guest, but owns 1")
	c.expectRefusal(c.A, "cluster remove a", "that is this node")
	c.expectRefusal(c.A, "cluster remove x", "no node is named")
	c.run(c.B, "--node c node maintenance on")

	step("remove")
	c.runSoon(c.B, "cluster remove c")
	c.apart = third
	c.eventually(func() error { // by itself, the host leaves only when it has lost etcd, which can take ten seconds
		_, err := third.RunVmctl(t.Context(), "cluster", "leave")
		if strings.Contains(c.run(third, "events"), "cluster-left") {
			return nil
		}
		return fmt.Errorf("c has not left: %v", err)
	})
	if out := c.run(third, "vm ls"); strings.Contains(out, "scale") || third.QEMUPID(t.Context(), scale.UUID) != 0 {
		t.Errorf("the removed host still has a guest of the cluster:\n%s", out)
	}
	c.powerCut(third)
	if v := c.waitForPair("scale", c.A, c.B); v.Booted {
		t.Errorf("the guest was rebooted: %+v", v)
	}
	if v := c.waitForPair("till", c.A, c.B); v.PID != till.PID {
		t.Errorf("the guest was restarted: %+v", v)
	}
	c.run(c.B, "vm verify scale")
}

// newPairWithSpare returns a pair with a witness, and a running host that has not joined it.
func newPairWithSpare(t *testing.T) (c *cluster, spare *lab.Host) {
	t.Helper()
	c = newLab(t, 3)
	c.must(c.FormCluster(t.Context()))
	c.applyLeaseFlag()
	c.fakeLoads(0, 0, 0) // this machine's load must not decide a placement
	return c, c.Node("c")
}

// stepLogger returns a function that logs the beginning of a scenario's step.
func (c *cluster) stepLogger() func(name string) {
	began := time.Now()
	return func(name string) {
		c.t.Helper()
		c.t.Logf("%4.1f s: %s", time.Since(began).Seconds(), name)
	}
}

// waitForMembers waits until each of the named nodes reports these members, and a working etcd on the given nodes. A pair has none.
func (c *cluster) waitForMembers(nodes, etcd string) {
	c.t.Helper()
	for _, name := range strings.Fields(nodes) {
		c.eventually(func() error {
			view, err := c.Node(name).API().Cluster(c.t.Context())
			if err != nil {
				return err
			}
			var members []string
			for _, m := range view.Members {
				members = append(members, m.Name)
			}
			slices.Sort(members)
			hasEtcd := view.Etcd != nil && view.Etcd.Problem == "" && strings.Join(view.Etcd.Members, " ") == etcd
			if strings.Join(members, " ") != nodes || view.Grown != (etcd != "") || hasEtcd != view.Grown {
				return fmt.Errorf("%s has the members %v and the etcd %+v (grown: %t), want %q and %q", name, members, view.Etcd, view.Grown, nodes, etcd)
			}
			return nil
		})
	}
}

// waitForPlacement waits until every node would create a guest on the same owner. A node that has just joined is unknown to some.
func (c *cluster) waitForPlacement(spec string, owner *lab.Host) {
	c.t.Helper()
	for _, h := range c.connected() {
		c.eventually(func() error {
			if _, choice := h.API().ForNewGuest(c.t.Context(), []byte(spec)); choice.Node != owner.Name {
				return fmt.Errorf("%s chooses %+v, want %s", h.Name, choice, owner.Name)
			}
			return nil
		})
	}
}

// waitForWrite waits until a writer has reported an acknowledged write on a host.
func (c *cluster) waitForWrite(h *lab.Host, uuid string, logs writerLogs) {
	c.t.Helper()
	c.eventually(func() error {
		if _, writes := logs.collect([]*lab.Host{h}, uuid); len(writes) == 0 {
			return fmt.Errorf("the guest has written nothing on %s", h.Name)
		}
		return nil
	})
}

// TestTwoPowerCuts checks that a guest survives the loss of its owner twice, because it gets a new
// replica in between.
func TestTwoPowerCuts(t *testing.T) {
	c := newCluster(t, 4)
	c.run(c.A, "cluster set --reprotect-after 5s")
	c.startShop(c.A)
	owner, replica := c.shopHosts()
	c.expectShopOn(replica, c.powerCut(owner))
	owner, replica = c.shopHosts()
	c.expectShopOn(replica, c.powerCut(owner))
}
