//go:build long

package grown

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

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
