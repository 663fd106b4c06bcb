//go:build long

package grown

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/store/needtest"
)

// TestUpgradeGrowAndShrink takes a pair of the latest release to three nodes and back to a pair. Its
// guest must never stop.
func TestUpgradeGrowAndShrink(t *testing.T) {
	c, ctx := newLab(t, 3), t.Context()
	third, founders := c.Node("c"), []*lab.Host{c.B, c.Witness, c.A}
	released, err := lab.LatestRelease.BuildVmctl(ctx, repoRoot)
	c.must(err)
	for _, h := range founders {
		h.SetAgentBinary(released)
	}
	c.must(c.FormCluster(ctx))
	c.must(third.KillAgent()) // it is no member yet
	c.applyLeaseFlag()
	c.startShop(c.A)
	for _, h := range founders {
		c.waitProtected()
		c.must(h.KillAgent())
		h.SetAgentBinary(binary)
		c.must(h.StartAgent(ctx))
	}
	pid := c.waitProtected()[lab.GuestName].PID
	c.run(c.A, "cluster grow")
	c.waitProtected()

	c.must(third.StartAgent(ctx))
	_, err = third.CreateFirmwareGuest(ctx, "own", "--start")
	c.must(err)
	c.must(third.JoinVia(ctx, c.B))
	c.runSoon(c.A, "vm set own --protection restart")
	c.guests++
	if v := c.waitProtected()[lab.GuestName]; v.PID != pid || len(c.detector.GuestRunPeriods()) != 1 {
		t.Fatalf("the guest was disturbed: %+v", c.detector.GuestRunPeriods())
	}
	c.waitForEtcd()

	c.run(c.A, "vm set shop --replica-on c")
	c.waitForPair(lab.GuestName, c.A, third)
	c.expectRefusal(c.B, "cluster remove a", "maintenance")
	began := time.Now()
	c.run(c.A, "node maintenance on")
	c.expectShopOn(third, began)
	c.waitProtected()
	c.run(c.B, "cluster remove a")
	c.apart = c.A
	c.waitProtected()
	c.waitForEtcd()
	c.run(c.B, "cluster shrink")
	c.powerCut(c.A)
	c.waitProtected()
	c.eventually(func() error {
		if members := c.signalEtcd(0); members > 0 {
			return fmt.Errorf("the pair still runs %d etcd members", members)
		}
		return nil
	})
	c.expectShopOn(c.B, c.powerCut(third))
}

// TestCommandsOnAnyNode runs commands on a node that has neither the guest nor its replica.
func TestCommandsOnAnyNode(t *testing.T) {
	c := newCluster(t, 4)
	third, outsider := c.Node("c"), c.Node("d")
	c.startShop(c.A, "--replica-on", "b")
	c.waitProtected()
	for command, want := range map[string]string{
		"status": "1 of 1 protected guests will fail over", "vm ls": "synced", "ha why shop": "node b has its replica", "ha what-if a": "resumes",
		"events": "shop", "ha status": "shop", "cluster status": "etcd runs on",
	} {
		c.expectOutput(outsider, command, want)
	}
	c.run(outsider, "snapshot create shop first")
	dir := t.TempDir()
	c.run(outsider, "backup target add nas dir:"+t.TempDir()+" --key-file "+dir+"/key")
	c.runSoon(outsider, "backup run shop")
	c.run(outsider, "vm set shop --replica-on=")

	began := time.Now()
	c.run(outsider, "migrate shop --to c")
	c.expectShopOn(third, began)
	c.waitProtected()
	c.expectOutput(outsider, "snapshot ls shop", "first")
	c.detector.ExpectSnapshotRestore()
	c.run(outsider, "snapshot restore shop first --discard-current")
	c.waitTidy()

	c.removeAllGuests()
	c.startFirmwareGuest(outsider, lab.GuestName, "restart") // the name is free again
}

// TestRemoveADeadNode checks that the guests of a removed node get new replicas at once, and that
// the node learns of its removal when it returns.
func TestRemoveADeadNode(t *testing.T) {
	c := newCluster(t, 4)
	c.startFirmwareGuest(c.A, "till", "restart")
	replica := c.Node(c.waitProtected()["till"].Replica.Node)
	c.startFirmwareGuest(replica, "scale", "restart")
	c.waitProtected()
	c.lose(replica)
	c.waitFailedOver("scale", replica)
	c.expectRefusal(c.A, "cluster remove "+replica.Name, "--confirm-off")
	c.runSoon(c.A, "cluster remove --confirm-off "+replica.Name)
	c.waitTidy()
	c.waitForEtcd()
	scale := c.waitProtected()["scale"]
	c.must(replica.PowerOn(t.Context()))
	c.expectOutput(replica, "status", "node-expelled")
	if out := c.run(replica, "status"); strings.Contains(out, "ha promote") {
		t.Errorf("the removed node advises a promotion:\n%s", out)
	}
	c.run(replica, "cluster leave")
	if pid := replica.ActiveQEMUPID(t.Context(), scale.UUID); pid != 0 {
		t.Errorf("the removed node runs scale as process %d", pid)
	}
}

// TestRestoreOnANewNode restores a removed guest on a node that never knew it, after etcd has forgotten it too.
// The other nodes' records of the removal must not remove it again.
func TestRestoreOnANewNode(t *testing.T) {
	c, ctx, file := newGrownPair(t, 3), t.Context(), t.TempDir()+"/till.vmctl"
	_, err := c.A.CreateFirmwareGuest(ctx, "till", "--protection", "restart")
	c.must(err)
	c.run(c.A, "migrate till")
	c.run(c.B, "export till "+file)
	c.run(c.B, "vm rm till")
	c.run(c.A, "cluster rebuild")
	third := c.Node("c")
	c.eventually(func() error { return third.JoinVia(ctx, c.A) })
	c.runSoon(third, "import --start "+file)
	c.guests++
	c.waitTidy()
}

// TestGuestOnlyNetwork checks that two guests reach each other before and after one has moved to a third node.
func TestGuestOnlyNetwork(t *testing.T) {
	c, ctx := newCluster(t, 3), t.Context()
	one, err := lab.StartSerialShellGuest(ctx, c.A, "one", "10.2.0.1", files, "--nic", "network=back", "--protection", "resume", "--replica-on", "b")
	c.must(err)
	_, err = lab.StartSerialShellGuest(ctx, c.B, "two", "10.2.0.2", files, "--nic", "network=back")
	c.must(err)
	const ping = "ping -c1 -W2 10.2.0.2 >/dev/null; echo $?"
	c.must(one.WaitForOutput(ctx, ping, "0"))
	c.run(c.A, "migrate two --to c")
	c.must(one.WaitForOutput(ctx, ping, "0"))
}

// TestInterruptedGrowAndShrink cuts the power of the node that grows or shrinks the cluster, a little later in
// each round. Both nodes must then agree on what they are, and the guest must be protected again.
func TestInterruptedGrowAndShrink(t *testing.T) {
	c, ctx := newLab(t, 2), t.Context()
	c.must(c.FormCluster(ctx))
	c.applyLeaseFlag()
	c.startFirmwareGuest(c.A, "till", "restart")
	isGrown := func() (grown bool) {
		c.eventually(func() error {
			a, errA := c.A.API().Cluster(ctx)
			b, errB := c.B.API().Cluster(ctx)
			if grown = a.Grown; errA != nil || errB != nil || a.Grown != b.Grown {
				return fmt.Errorf("grown on a: %t (%v), on b: %t (%v)", a.Grown, errA, b.Grown, errB)
			}
			return nil
		})
		return grown
	}
	for _, command := range []string{"grow", "shrink"} {
		for delay := 20 * time.Millisecond; isGrown() != (command == "grow"); delay = delay * 3 / 2 {
			c.waitProtected()
			if command == "shrink" {
				_ = c.A.WaitForEtcd(ctx, 20*time.Second) // etcd is gone if it had stored the last attempt
			}
			result := make(chan error)
			go func() { _, err := c.A.RunVmctl(ctx, "cluster", command); result <- err }()
			time.Sleep(delay)
			c.powerCut(c.A)
			err := <-result
			c.powerOn(c.A)
			c.waitProtected()
			if t.Logf("%s cut off after %v: grown: %t; %v", command, delay, isGrown(), err); delay > time.Minute {
				t.Fatalf("%s never succeeds", command)
			}
		}
	}
	owner := c.Node(c.waitProtected()["till"].Owner)
	c.powerCut(owner)
	c.waitFailedOver("till", owner)
}

// TestSettingsInQuickSuccession changes a pair's settings on one node right after the other, before the first
// heartbeat between them.
func TestSettingsInQuickSuccession(t *testing.T) {
	c := newLab(t, 2)
	c.must(c.FormCluster(t.Context()))
	c.run(c.B, "ha timing 4s")
	for _, h := range c.Nodes() {
		c.eventually(func() error {
			view, err := h.API().Cluster(t.Context())
			if err == nil && (view.Witness == nil || view.LeaseSeconds != 4) {
				err = fmt.Errorf("%s has the mode %s and a lease of %v s", h.Name, view.Mode, view.LeaseSeconds)
			}
			return err
		})
	}
}

// TestUpgradeOfACluster upgrades three hosts of the latest release, whose guest has a disk in a pool, one node at a
// time. In each mixed state, the guest must fail over from each version to the other. What the release stored must stay valid.
func TestUpgradeOfACluster(t *testing.T) {
	needtest.Root(t)
	needtest.QEMU(t)
	needtest.Commit(t, string(lab.LatestRelease))

	c, ctx := newLab(t, 3), t.Context()
	released, err := lab.LatestRelease.BuildVmctl(ctx, repoRoot)
	c.must(err)
	for _, h := range c.Hosts() {
		h.SetAgentBinary(released)
	}
	c.form()
	for _, h := range c.LiveNodes() {
		c.run(h, "pool add fast dir:"+t.TempDir())
	}
	c.startShop(c.A, "--disk", "size=16M,pool=fast")
	upgrade := func(h *lab.Host) {
		t.Helper()
		c.must(h.KillAgent())
		h.SetAgentBinary(binary)
		c.must(h.StartAgent(ctx))
		c.waitProtected()
		c.waitForEtcd()
		c.expectOutput(h, "pool ls", "fast")
	}
	failOver := func() {
		t.Helper()
		owner, replica := c.shopHosts()
		c.expectShopOn(replica, c.powerCut(owner))
		c.powerOn(owner)
	}

	_, first := c.shopHosts()
	upgrade(first)
	failOver() // to the current version, whose new replica is on the release
	_, second := c.shopHosts()
	failOver() // and back to the release
	c.waitProtected()

	upgrade(second) // while it runs the guest
	if v := c.waitProtected()[lab.GuestName]; v.Owner != second.Name || v.Replica.Resync.Kind == "full" {
		t.Errorf("the upgrade of its owner moved the guest, or cost it its ledger: %+v, %+v", v, v.Replica.Resync)
	}

	last := slices.DeleteFunc(slices.Clone(c.Nodes()), func(h *lab.Host) bool { return h == first || h == second })[0]
	c.run(second, "vm set "+lab.GuestName+" --replica-on "+last.Name)
	c.waitForPair(lab.GuestName, second, last)
	c.run(second, "vm set "+lab.GuestName+" --replica-on=")
	failOver() // to the last host of the release
	failOver() // and from it

	upgrade(last)
	if status := c.run(second, "status"); strings.Contains(status, "upgraded") {
		t.Errorf("all nodes are upgraded, but the status is: %s", status)
	}
	failOver()
	owner, _ := c.shopHosts()
	c.run(owner, "vm verify "+lab.GuestName)
}
