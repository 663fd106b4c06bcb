//go:build long

package grown

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/vm/wait"
)

// waitForKeys waits until each host knows that all keys are pinned and confirmed.
func (c *cluster) waitForKeys(hosts ...*lab.Host) (view api.Cluster) {
	c.t.Helper()
	for _, h := range hosts {
		c.eventually(func() (err error) {
			if view, err = h.API().Cluster(c.t.Context()); err == nil && len(view.Keys.Pending)+len(view.Keys.Unpinned) > 0 {
				err = fmt.Errorf("the keys on %s are %+v", h.Name, view.Keys)
			}
			return err
		})
	}
	return view
}

func (c *cluster) expectTexts(out string, texts ...string) {
	c.t.Helper()
	for _, text := range texts {
		if !strings.Contains(out, text) {
			c.t.Errorf("the output lacks %q:\n%s", text, out)
		}
	}
}

func TestRevokeInACluster(t *testing.T) {
	c := newCluster(t, 4)
	stolen, absent := c.Node("c"), c.Node("d")
	c.must(c.Witness.PowerOn(t.Context()))
	c.must(c.AddWitness(t.Context()))
	c.run(c.A, "backup target add usb dir:"+t.TempDir())
	c.run(c.A, "--node c vm create till --memory 32M --disk 16M --protection restart --replica-on b --start")
	c.guests++
	c.waitProtected()
	before, token := c.waitForKeys(c.Nodes()...), strings.TrimSpace(c.run(stolen, "cluster token"))
	c.lose(stolen)
	c.waitFailedOver("till", stolen)
	c.lose(absent)
	l := c.steal(stolen)
	c.expectRefused(l.cluster, l.forged, c.A, c.B, c.Witness)
	open := c.expectAdmitted(l, c.A, c.B, c.Witness)

	c.expectTexts(c.run(c.B, "cluster revoke c"), "node d has not confirmed", "vmctl backup target rekey usb")
	c.expectShutOut(l, c.A, c.B, c.Witness)
	for _, conn := range open {
		c.must(conn.SetDeadline(time.Now().Add(patience / 10)))
		if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("the connection to %v has stayed open", conn.RemoteAddr())
		}
	}
	c.powerOn(absent)
	if after := c.waitForKeys(c.A, c.B, absent); after.Keys.CA == before.Keys.CA {
		t.Error("the CA has stayed")
	}
	c.expectShutOut(l, absent)

	c.must(stolen.PowerOn(t.Context()))
	c.expectOutput(stolen, "status", "was removed or replaced as node c")
	c.run(c.A, "cluster remove c --confirm-off")
	c.run(c.A, "backup target add second dir:"+t.TempDir())
	c.expectRefusal(stolen, "cluster join "+c.A.Addr+":7440 --token "+token, "token")
	c.must(stolen.JoinVia(t.Context(), c.A))
	c.waitForEtcd()
	c.waitForKeys(c.Nodes()...)
	c.expectShutOut(l, c.Hosts()...)
	c.expectOutput(stolen, "backup target ls", "usb")
}

// The guest must move as after a failure, and never run twice.
func TestRevokeARunningOwner(t *testing.T) {
	c := newLab(t, 2)
	c.must(c.FormCluster(t.Context()))
	c.applyLeaseFlag()
	c.startShop(c.A)
	began := time.Now()
	c.expectTexts(c.run(c.B, "cluster revoke a"), "revoked everywhere", lab.GuestName)
	c.expectShopOn(c.B, began)
	c.expectOutput(c.A, "status", "was removed or replaced as node a")
	if state := c.ownEntry(c.A).State; state != api.MemberRemoved {
		t.Errorf("the revoked host reports the state %q, so a remote would keep using it", state)
	}
	c.expectOutput(c.B, "status", "the host of a is revoked")
	c.expectOutput(c.A, "status", "peer-lost")
	c.expectRefusal(c.A, "ha promote "+lab.GuestName+" --confirm-peer-off", "does not accept this node")
	if out := c.run(c.A, "status"); strings.Contains(out, "ha promote") {
		t.Errorf("the revoked host advises a promotion:\n%s", out)
	}
	c.must(c.A.JoinVia(t.Context(), c.B))
	c.waitProtected()
	c.expectShopOn(c.A, c.powerCut(c.B))
}

// The delay of re-protection is five minutes, and so longer than the test's patience.
func TestRevokedHostIsNotAwaited(t *testing.T) {
	c := newCluster(t, 4)
	c.run(c.A, "backup target add usb dir:"+t.TempDir())
	c.run(c.A, "--node a vm create till --memory 32M --disk 16M --protection restart --replica-on c --start")
	c.guests++
	c.waitProtected()
	c.lose(c.Node("c"))
	c.run(c.A, "cluster revoke c")
	c.expectOutput(c.B, "status", "the host of c is revoked")
	c.eventually(func() error {
		view, err := c.A.API().Status(t.Context())
		if err == nil && (!slices.Equal(view.Cluster.Etcd.Members, []string{"a", "b", "d"}) || view.VMs[0].Replica == nil || view.VMs[0].Replica.Node == "c") {
			err = fmt.Errorf("etcd runs on %v, and the replica is %+v", view.Cluster.Etcd.Members, view.VMs[0].Replica)
		}
		return err
	})
	c.run(c.A, "backup target rekey usb --key-file "+t.TempDir()+"/key")
}

func TestNewNodeMissesARotation(t *testing.T) {
	for _, delay := range []time.Duration{0, time.Second, 2 * time.Second} { // etcd adds, starts and promotes its member
		t.Run(delay.String(), func(t *testing.T) {
			c := newGrownPair(t, 3)
			late := c.Node("c")
			c.must(late.JoinVia(t.Context(), c.A))
			wait.Sleep(t.Context(), delay)
			c.lose(late)
			c.run(c.A, "cluster rotate-keys")
			c.powerOn(late)
			began := time.Now()
			c.waitForEtcd()
			c.waitForKeys(c.Nodes()...)
			t.Log("etcd was complete after", time.Since(began))
		})
	}
}

func TestThiefReachesTheWitnessFirst(t *testing.T) {
	c, ctx := newLab(t, 2), t.Context()
	c.must(c.FormCluster(ctx))
	c.waitForKeys(c.A, c.B)
	c.expectOutput(c.B, "witness status", ": reachable") // b learns of the tiebreaker from a heartbeat
	c.must(c.Partition(ctx, c.A, c.B))
	c.run(c.B, "cluster revoke a")
	c.expectTexts(c.run(c.A, "cluster revoke b"), "vmctl witness token --cluster")
	token := func(flags string) string {
		return strings.TrimSpace(c.run(c.Witness, "witness token --state-dir "+c.Witness.Dir()+flags))
	}
	c.expectRefusal(c.A, "cluster revoke b --witness-token "+token(""), "already knows the cluster")
	c.expectTexts(c.run(c.A, "cluster revoke b --witness-token "+token(" --cluster lab")), "revoked everywhere")
	c.expectOutput(c.A, "witness status", ": reachable")
	c.expectOutput(c.B, "witness status", "NOT REACHABLE")
	c.powerCut(c.B)
	c.expectShutOut(c.steal(c.B), c.A, c.Witness)
}

func TestRemovalAndReplacementRevoke(t *testing.T) {
	c := newCluster(t, 3)
	third := c.Node("c")
	c.must(c.Witness.PowerOn(t.Context()))
	c.must(c.AddWitness(t.Context()))
	c.lose(third)
	l := c.steal(third)
	c.powerOn(third)
	c.run(third, "node maintenance on")
	c.expectTexts(c.run(c.A, "cluster remove c"), "gives away")
	c.waitForKeys(c.A, c.B)
	c.apart = third
	c.waitForEtcd()
	c.expectShutOut(l, c.A, c.B, c.Witness)

	c.runSoon(c.A, "cluster shrink")
	c.powerCut(c.B)
	l = c.steal(c.B)
	c.must(os.RemoveAll(c.B.StateDir()))
	c.must(c.B.PowerOn(t.Context()))
	c.expectTexts(c.run(c.B, "cluster join --token "+c.run(c.A, "cluster token")), "gives away")
	c.waitForKeys(c.A, c.B)
	c.expectShutOut(l, c.A, c.B, c.Witness)
}

// The third vote misses the rotations, and then meets only the replica's node.
func TestRotateKeysUnderLoad(t *testing.T) {
	for _, nodes := range []int{2, 3} {
		t.Run(fmt.Sprint(nodes), func(t *testing.T) {
			c, ctx := newLab(t, nodes), t.Context()
			absent := c.Node("c")
			if absent == nil {
				absent = c.Witness
				c.must(c.FormCluster(ctx))
				c.applyLeaseFlag()
			} else {
				c.form()
			}
			c.powerCut(c.B)
			l := c.steal(c.B)
			c.must(c.B.PowerOn(ctx))
			c.expectOutput(c.A, "--node b cluster status", "this node")
			c.startShop(c.A, "--replica-on", "b")
			c.waitProtected()
			before, logged := c.waitForKeys(c.Nodes()...), len(lab.ReadFileFrom(c.A.AgentLogPath(), 0))
			c.expectTexts(c.run(c.B, "cluster rotate-keys"), "every node a new key")
			after := c.waitForKeys(c.Nodes()...)
			for i, m := range after.Members {
				if m.Key == before.Members[i].Key || after.Keys.CA == before.Keys.CA {
					t.Errorf("the key of %s or the CA has stayed", m.Name)
				}
			}
			c.expectRefused(l.cluster, []tls.Certificate{l.own}, c.A, absent)
			c.powerCut(absent)
			for range 2 {
				c.expectTexts(c.run(c.A, "cluster rotate-keys"), "has not confirmed")
			}
			log := string(lab.ReadFileFrom(c.A.AgentLogPath(), int64(logged)))
			if strings.Contains(log, "lease-expired") || strings.Contains(log, "resync") {
				t.Errorf("the rotations have disturbed the guest:\n%s", log)
			}
			cut := c.powerCut(c.A)
			c.must(absent.PowerOn(ctx))
			c.expectShopOn(c.B, cut)
			c.must(c.A.PowerOn(ctx))
			c.run(c.B, "vm set "+lab.GuestName+" --replica-on a")
			c.waitProtected()

			migrated := make(chan error, 1)
			go func() { _, err := c.B.RunVmctl(ctx, "migrate", lab.GuestName, "--to", "a"); migrated <- err }()
			for len(migrated) == 0 {
				c.run(c.A, "cluster rotate-keys")
			}
			c.must(<-migrated)
			c.waitForKeys(c.Nodes()...)
		})
	}
}
