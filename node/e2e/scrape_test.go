//go:build long

package e2e

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/packaging/lab"
)

// BenchmarkScrape measures the CPU cost of scraping metrics from a host with 50 guests, each with a
// disk and a NIC. With a scrape every 5 s, the cost must stay below 1 % of a core.
func BenchmarkScrape(b *testing.B) {
	const guests, interval, rest = 50, 5 * time.Second, time.Second / 2
	ctx, must := b.Context(), func(err error) {
		b.Helper()
		if err != nil {
			b.Fatal(err)
		}
	}
	l, err := lab.New(ctx, binary, b.Logf)
	must(err)
	defer l.Close()
	socket, disk := filepath.Join(l.Dir, "metrics"), filepath.Join(l.Dir, "disk")
	must(errors.Join(lab.WriteBootDisk(disk, "up", 2<<20), l.A.WriteAgentConfig("metrics: "+socket+"\n"), l.A.PowerOn(ctx)))
	for i := range guests {
		_, err := l.A.RunVmctl(ctx, "vm", "create", fmt.Sprint("g", i), "--memory", "16M", "--disk", "image="+disk, "--nic", "bridge=br0", "--start")
		must(err)
	}
	client := http.Client{Transport: &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) { return net.Dial("unix", socket) }}}
	scrape := func() {
		response, err := client.Get("http://a/metrics")
		must(err)
		defer response.Body.Close()
		all, err := io.ReadAll(response.Body)
		if n := strings.Count(string(all), "\nvmctl_guest_disk_reads_total"); err != nil || n != guests {
			b.Fatalf("the metrics cover %d guests: %v", n, err)
		}
	}
	processes, err := l.A.Processes(ctx)
	must(err)
	var agent, all time.Duration
	// count adds the CPU time that the host's processes have used so far, multiplied by sign, to
	// the totals all and agent.
	count := func(sign time.Duration) {
		for _, p := range processes {
			var t unix.Timespec
			_ = unix.ClockGettime(int32(^p.PID<<3|2), &t) // the process's CPU clock
			if all += sign * time.Duration(t.Nano()); p.PID == l.A.AgentProcess().Pid {
				agent += sign * time.Duration(t.Nano())
			}
		}
	}
	time.Sleep(5 * time.Second) // lets the last guests boot
	scrape()
	for b.Loop() { // measures the CPU time of a period with a scrape, minus that of an equal period without
		count(-1)
		began := time.Now()
		scrape()
		time.Sleep(rest)
		count(2)
		time.Sleep(time.Since(began))
		count(-1)
		time.Sleep(interval - time.Since(began)) // lets the cached QEMU statistics expire
	}
	percent := func(d time.Duration) float64 { return 100 * float64(d) / float64(b.N) / float64(interval) }
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(percent(agent), "%core-agent")
	b.ReportMetric(percent(all), "%core-with-QEMUs")
	if percent(all) >= 1 {
		b.Errorf("scraping uses %.2f %% of a core, the agent alone %.2f %%", percent(all), percent(agent))
	}
}
