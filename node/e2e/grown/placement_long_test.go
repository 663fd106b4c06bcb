//go:build long

package grown

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestPlacementHolds follows two guests through a new rule, a drain with replicas and a shutdown.
func TestPlacementHolds(t *testing.T) {
	c := newCluster(t, 3)
	third := c.Node("c")
	for _, flags := range []string{"--node a vm create one --replica-on b", "--node b vm create two --replica-on a"} {
		c.run(c.A, flags+" --memory 32M --disk size=16M --protection restart --start")
		c.guests++
	}
	c.waitProtected()
	c.run(c.A, "vm set one --replica-on=")
	c.run(c.A, "vm set two --replica-on= --anti-affinity one")
	c.waitForPair("one", c.A, third)
	c.waitForPair("two", c.B, third)

	c.run(c.A, "--node c vm clone one copy")
	if v, err := third.API().VM(t.Context(), "copy"); err != nil || v.Owner != third.Name {
		t.Errorf("the clone is on %q (%v), want c", v.Owner, err)
	}
	c.expectRefusal(c.A, "--node a vm start copy", "it belongs to node c")
	c.run(c.A, "vm rm copy")

	if out := c.run(third, "node maintenance on --replicas"); strings.Count(out, "has its replica on another node") != 2 {
		t.Errorf("the drain has not moved both replicas:\n%s", out)
	}
	c.waitForPair("one", c.A, c.B)
	c.run(third, "node maintenance off")
	c.waitForPair("one", c.A, third)
	c.waitForPair("two", c.B, third)

	c.run(c.A, "--node c vm create three --memory 32M --disk size=16M --protection resume --start")
	c.guests++
	c.waitProtected()
	c.run(c.A, "--node c vm create idle --memory 32M --disk size=16M --protection restart")
	c.eventually(func() error {
		if v, err := third.API().VM(t.Context(), "idle"); err != nil || v.Redundancy == nil || !v.Redundancy.ReplicaCurrent {
			return fmt.Errorf("idle has no current replica: %+v, %v", v.Redundancy, err)
		}
		return nil
	})
	if out := c.run(third, "node shutdown"); strings.Count(out, "has its replica on another node") != 4 || strings.Contains(out, "of 5 guests") {
		t.Errorf("the shutdown has not moved the replicas of all four guests:\n%s", out)
	}
	if out, _ := c.A.RunVmctl(t.Context(), "status"); !strings.Contains(out, "NOT PROTECTED") || !strings.Contains(out, "witness c") {
		t.Errorf("no vote is left for a failover, but:\n%s", out)
	}
	c.powerCut(third)
	for _, name := range []string{"one", "two", "three"} {
		if out := c.run(c.A, "vm show "+name); !strings.Contains(out, "synced") {
			t.Errorf("%s is not protected:\n%s", name, out)
		}
	}
}

// TestRestoreOfAPinnedGuest restores a guest while the host that its replica is pinned to cannot have that replica.
func TestRestoreOfAPinnedGuest(t *testing.T) {
	c := newCluster(t, 3)
	c.run(c.A, "--node a vm create one --replica-on b --memory 32M --disk size=16M --protection restart")
	c.run(c.A, "backup target add nas dir:"+t.TempDir())
	c.run(c.A, "backup run one")
	exported := t.TempDir() + "/one.vmctl"
	c.run(c.A, "export one "+exported)
	restore := func(h *lab.Host, name string) {
		c.runSoon(h, "backup restore one --instant --start --as "+name)
		var v api.VM
		c.eventually(func() (err error) {
			if v, err = h.API().VM(t.Context(), name); err == nil && v.Filling != nil {
				return fmt.Errorf("%s is still being restored", name)
			}
			if jobs, _ := h.API().Jobs(t.Context()); len(jobs) > 0 {
				return fmt.Errorf("jobs remain: %+v", jobs)
			}
			return err
		})
		if v, err := h.API().VM(t.Context(), name); err != nil || v.Protection.Level != "restart" {
			t.Errorf("%s has the protection %q (%v), want restart", name, v.Protection.Level, err)
		}
	}
	restore(c.B, "on-that-host")
	c.guests++
	c.waitProtected() // without a failover, the others could list the restore as interrupted until b returns
	c.powerCut(c.B)
	c.eventually(func() error {
		if view, err := c.A.API().Cluster(t.Context()); err != nil || !slices.ContainsFunc(view.Members, func(m api.Member) bool { return !m.Reachable }) {
			return fmt.Errorf("a has not noticed the failure of b (%v)", err)
		}
		return nil
	})
	restore(c.A, "without-that-host")
	work, err := api.BackupClient{Client: c.A.API()}.Restore(t.Context(), "one", api.BackupRestoreOptions{As: "plain"},
		func(api.BackupProgress) error { return nil })
	if err != nil || !strings.Contains(fmt.Sprint(work.Warnings), "replica_on b") {
		t.Errorf("a plain restore has the warnings %q (%v), want one about replica_on", work.Warnings, err)
	}
	for name, command := range map[string]string{"cloned": "--node a vm clone one cloned", "imported": "import --name imported " + exported} {
		c.run(c.A, command)
		if v, err := c.A.API().VM(t.Context(), name); err != nil || v.Protection.Level != "restart" || v.Redundancy == nil || v.Redundancy.Partner != "c" {
			t.Errorf("%s has the protection %q with %+v (%v), want restart with a replica on c", name, v.Protection.Level, v.Redundancy, err)
		}
	}
}

// TestRestoreWithoutAPartner ends an instant restore while no host takes a replica. The guest must be usable meanwhile, and
// must get its protection by itself, also after a power cut.
func TestRestoreWithoutAPartner(t *testing.T) {
	c := newCluster(t, 3)
	c.run(c.A, "--node a vm create one --memory 32M --disk size=16M --protection resume --on-crash resume --hang-timeout 1m")
	c.run(c.A, "backup target add nas dir:"+t.TempDir())
	c.run(c.A, "backup run one")
	c.run(c.A, "vm rm one")
	c.run(c.B, "node maintenance on")
	c.run(c.Node("c"), "node maintenance on")
	c.runSoon(c.A, "backup restore one --instant --as two")
	c.guests++
	c.eventually(func() error {
		if out, _ := c.B.RunVmctl(t.Context(), "status"); !strings.Contains(out, "two has yet to regain") {
			return fmt.Errorf("the status is:\n%s", out)
		}
		return nil
	})
	c.run(c.A, "snapshot create two")
	c.powerCut(c.A)
	c.powerOn(c.A)
	c.runSoon(c.B, "node maintenance off")
	c.runSoon(c.Node("c"), "node maintenance off")
	if v := c.waitProtected()["two"]; v.Protection.Level != "resume" || v.Protection.Pending != "" {
		t.Errorf("the guest has the protection %+v", v.Protection)
	}
}

func TestRefusedProtectionKeepsThePartner(t *testing.T) {
	c := newCluster(t, 3)
	c.run(c.A, "--node a vm create till --protection none --memory 32M --disk size=4M")
	partner := func() string {
		status, err := c.A.API().HA(t.Context())
		c.must(err)
		return status.Guests[0].Partner
	}
	before := partner()
	for _, node := range []string{"b", "c"} {
		c.expectRefusal(c.A, "vm set till --protection resume --nic tap=tap0 --replica-on "+node, "tap")
		if now := partner(); now != before {
			t.Errorf("a refused change has moved the guest from the partner %s to %s", before, now)
		}
	}
}
