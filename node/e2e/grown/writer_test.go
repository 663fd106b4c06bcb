package grown

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"

	"vmctl/packaging/lab"
)

// startWriter starts a guest that appends numbered sectors, and prints each number once the write is acknowledged.
func (c *cluster) startWriter(h *lab.Host, name string, flags ...string) {
	c.t.Helper()
	image := filepath.Join(c.t.TempDir(), "writer.raw")
	gcc := exec.Command("gcc", "-nostdlib", "-static", "-Wl,-Ttext=0x7c00,--oformat=binary,--build-id=none", "-o", image, "../kvm/files/writer.S")
	out, err := gcc.CombinedOutput()
	if err != nil {
		c.t.Fatalf("assemble the guest: %v: %s", err, out)
	}
	c.must(os.Truncate(image, 32<<20))
	c.run(h, "--node "+h.Name+" vm create "+name+" --memory 32M --firmware bios --protection restart --start --disk image="+image+" "+strings.Join(flags, " "))
	c.guests++
}

var writerReport = regexp.MustCompile(`[BWE][0-9a-f]{4}\n`)

// writerLogs holds a writer's output by host. A former host may delete its log at any time.
type writerLogs map[*lab.Host]string

// collect reads the hosts' logs, and counts the boots and each report of a write in all that it has read so far.
func (logs writerLogs) collect(hosts []*lab.Host, uuid string) (boots int, writes map[string]int) {
	writes = map[string]int{}
	for _, h := range hosts {
		if log := lab.ReadFileFrom(filepath.Join(h.StateDir(), "guests", uuid, "serial.log"), 0); len(log) > len(logs[h]) {
			logs[h] = string(log)
		}
		for _, line := range writerReport.FindAllString(logs[h], -1) {
			if line[0] == 'B' {
				boots++
			} else {
				writes[line[:5]]++
			}
		}
	}
	return boots, writes
}

// expectNoWriteLost reboots the writer, which then continues at the first sector that its disk lacks. A lost write or
// a second copy of the guest therefore shows as a number that was printed twice.
func (c *cluster) expectNoWriteLost(name string, logs writerLogs) {
	c.t.Helper()
	uuid := c.waitProtected()[name].UUID
	reports := func() (int, map[string]int) { return logs.collect(c.Nodes(), uuid) }
	c.run(c.A, "vm kill "+name)
	boots, before := reports()
	c.run(c.A, "vm start "+name)
	c.eventually(func() error {
		if now, writes := reports(); now == boots || len(writes) <= len(before) {
			return fmt.Errorf("%s has not continued after %d writes", name, len(before))
		}
		return nil
	})
	boots, writes := reports()
	c.t.Logf("%s acknowledged %d writes in %d boots", name, len(writes), boots)
	for report, count := range writes {
		if count > 1 || report[0] == 'E' {
			c.t.Errorf("%s printed %s %d times: a write has failed or was lost, or the guest ran twice", name, report, count)
		}
	}
}
