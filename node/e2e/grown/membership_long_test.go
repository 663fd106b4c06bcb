//go:build long

package grown

import (
	"fmt"
	"net"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// newClusterWithSpare returns a cluster of three nodes, and a running host that has not joined it.
func newClusterWithSpare(t *testing.T) (c *cluster, spare *lab.Host) {
	c = newGrownPair(t, 4)
	c.must(c.Node("c").JoinVia(t.Context(), c.A))
	c.waitForEtcd()
	return c, c.Node("d")
}

// newGrownPair returns a lab of running hosts, of which only the first two are in the cluster.
func newGrownPair(t *testing.T, hosts int) *cluster {
	c := newLab(t, hosts)
	c.formPair()
	c.run(c.A, "cluster grow")
	c.applyLeaseFlag()
	c.waitForEtcd()
	return c
}

// formPair starts all hosts, and joins the first two.
func (c *cluster) formPair() {
	c.t.Helper()
	c.powerOn(c.Nodes()...)
	c.run(c.A, "cluster init lab")
	c.must(c.B.JoinVia(c.t.Context(), c.A))
	c.waitNoticed()
}

// runAtOnce runs a command on several hosts at the same time, and returns the hosts on which it has failed.
func (c *cluster) runAtOnce(command string, hosts ...*lab.Host) (failed []*lab.Host) {
	var commands sync.WaitGroup
	results := make([]error, len(hosts))
	for i, h := range hosts {
		commands.Go(func() { _, results[i] = h.RunVmctl(c.t.Context(), strings.Fields(command)...) })
	}
	commands.Wait()
	for i, err := range results {
		if err != nil {
			c.t.Log(err)
			failed = append(failed, hosts[i])
		}
	}
	return failed
}

// TestLastSurvivor follows the manual after two of three hosts are lost for good.
func TestLastSurvivor(t *testing.T) {
	c, spare := newClusterWithSpare(t)
	c.run(c.A, "--node a vm create till --memory 32M --disk 16M --protection restart --replica-on b --start")
	c.guests++
	c.waitProtected()
	c.lose(c.Node("c"), c.A)
	c.expectOutput(c.B, "status", "ha promote")
	c.expectRefusal(c.B, "cluster leave", "only copy of till")
	c.expectRefusal(c.B, "ha promote till --confirm-peer-off --confirm-off c", "--remove-off-hosts")
	for _, command := range []string{
		"cluster rebuild --confirm-off a --confirm-off c",
		"cluster remove a --confirm-off",
		"cluster remove c --confirm-off",
		"ha promote till --confirm-peer-off",
	} {
		c.run(c.B, command)
	}
	c.must(spare.JoinVia(t.Context(), c.B))
	c.expectOutput(spare, "vm ls", "restart, synced")
}

// TestRemovalKeepsEtcdAndSnapshots removes a live host that has an etcd member and the only copy of a snapshot.
func TestRemovalKeepsEtcdAndSnapshots(t *testing.T) {
	c, spare := newClusterWithSpare(t)
	third := c.Node("c")
	c.must(spare.JoinVia(t.Context(), c.A))
	c.waitNoticed()
	for _, command := range []string{"vm create till --protection none --memory 32M --disk 16M --start", "snapshot create till only", "node maintenance on"} {
		c.run(c.A, "--node b "+command)
	}
	c.run(c.A, "vm rm --force till")
	c.lose(third)
	c.expectOutput(c.A, "status", "c has been unreachable")
	c.expectRefusal(c.A, "cluster remove b", "no quorum without it")
	c.powerOn(third)
	c.runSoon(c.A, "cluster remove b")
	c.expectOutput(c.B, "events", "cluster-left")
	c.powerCut(c.B)
	c.waitForEtcd()
	c.expectOutput(c.A, "cluster status", "etcd runs on a, c, d")
	c.run(spare, "snapshot clone till only copy")
}

// TestMissedRebuild has a host join the former etcd, while the node that has rebuilt etcd is off.
func TestMissedRebuild(t *testing.T) {
	c, spare := newClusterWithSpare(t)
	ctx, third := t.Context(), c.Node("c")
	c.lose(c.B, third)
	c.run(c.A, "cluster rebuild --confirm-off b --confirm-off c")
	c.powerCut(c.A)
	c.powerOn(c.B, third)
	c.eventually(func() error { return spare.JoinVia(ctx, c.B) })
	c.startFirmwareGuest(spare, "till", "restart")
	c.powerOn(c.A)
	c.expectOutput(c.A, "cluster status", spare.Addr)
	c.waitProtected()
	c.waitForEtcd()
	c.runSoon(c.A, "vm rename till scale")
}

// TestJoinsWithOneToken checks that the loser can join later. One of the hosts cannot run an etcd member, so another must.
func TestJoinsWithOneToken(t *testing.T) {
	c := newGrownPair(t, 4)
	third := c.Node("c")
	var squatter net.Listener
	c.must(lab.RunInNetNamespace(third.NetNamespace(), func() (err error) { squatter, err = net.Listen("tcp", third.Addr+":7445"); return err }))
	defer squatter.Close()
	failed := c.runAtOnce("cluster join --token "+c.run(c.A, "cluster token"), third, c.Node("d"))
	if len(failed) != 1 {
		t.Fatalf("%d joins have failed", len(failed))
	}
	c.must(failed[0].JoinVia(t.Context(), c.B))
	c.expectOutput(c.A, "cluster status", "etcd runs on a, b, d")
}

// TestConcurrentRestores restores a removed guest on two nodes at once.
func TestConcurrentRestores(t *testing.T) {
	c := newCluster(t, 3)
	c.startFirmwareGuest(c.A, "till", "restart")
	c.waitProtected()
	c.run(c.A, fmt.Sprintf("backup target add nas dir:%s --key-file %s/key", t.TempDir(), t.TempDir()))
	c.runSoon(c.A, "backup run till")
	for range 6 {
		c.run(c.A, "vm rm --force till")
		if failed := c.runAtOnce("backup restore till", c.B, c.Node("c")); len(failed) != 1 {
			t.Fatalf("%d restores have failed", len(failed))
		}
		c.waitProtected()
		c.run(c.A, "vm rename till scale") // this needs the guest's own entry in etcd
		c.run(c.A, "vm rename scale till")
	}
}

// BenchmarkScale measures `vmctl status`, the creation of a guest, and the idle cost of a host, in
// clusters whose protected guests are stopped.
func BenchmarkScale(b *testing.B) {
	for _, size := range []struct{ nodes, guests int }{{4, 50}, {16, 500}} {
		b.Run(fmt.Sprintf("%d-nodes-%d-guests", size.nodes, size.guests), func(b *testing.B) {
			c := newCluster(b, size.nodes)
			const timedCreations = 10
			var began time.Time
			for i := range size.guests {
				if i == size.guests-timedCreations {
					began = time.Now()
				}
				_, err := c.Nodes()[i%size.nodes].CreateFirmwareGuest(b.Context(), fmt.Sprint("guest", i), "--protection", "restart")
				c.must(err)
			}
			creation := time.Since(began) / timedCreations
			const idle = 20 * time.Second
			time.Sleep(idle)
			before, _ := c.usage()
			time.Sleep(idle)
			after, memory := c.usage()
			for b.Loop() {
				c.run(c.A, "status")
			}
			b.ReportMetric(creation.Seconds()*1000, "ms/create")
			b.ReportMetric(100*float64(after-before)/float64(idle)/float64(size.nodes), "%core/host")
			b.ReportMetric(float64(memory)/1e6/float64(size.nodes), "MB/host")
		})
	}
}

// usage returns the CPU time and the anonymous memory of all agents and etcd members.
func (c *cluster) usage() (cpu time.Duration, memory int64) {
	for _, h := range c.Nodes() {
		processes, err := h.Processes(c.t.Context())
		c.must(err)
		for _, p := range processes {
			if p.IsKind("node") || p.IsKind("etcd") {
				ticks, bytes, err := usageOf(p)
				c.must(err)
				cpu, memory = cpu+time.Duration(ticks)*10*time.Millisecond, memory+bytes
			}
		}
	}
	return cpu, memory
}

func usageOf(p lab.Process) (ticks, anonymous int64, _ error) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", p.PID))
	if err != nil {
		return 0, 0, err
	}
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.PID))
	if err != nil {
		return 0, 0, err
	}
	_, afterName, _ := strings.Cut(string(stat), ") ")
	_, resident, _ := strings.Cut(string(status), "RssAnon:")
	var user, system, kib int64
	_, err = fmt.Sscan(strings.Join(strings.Fields(afterName)[11:13], " ")+resident, &user, &system, &kib)
	return user + system, kib << 10, err
}
