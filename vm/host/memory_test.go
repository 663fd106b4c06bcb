package host

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

const meminfo = "MemTotal:       16000000 kB\nMemFree:         1000000 kB\nMemAvailable:    4000000 kB\n"

func TestAvailableMemory(t *testing.T) {
	const v1, v2 = "/sys/fs/cgroup/memory", "/sys/fs/cgroup"
	for name, c := range map[string]struct {
		files map[string]string
		want  int64
		fails bool
	}{
		"the kernel's word":  {map[string]string{"/proc/meminfo": meminfo}, 4000000 << 10, false},
		"no word":            {map[string]string{"/proc/meminfo": "MemTotal: 1 kB\n"}, 0, true},
		"no file":            {nil, 0, true},
		"groups not mounted": {map[string]string{"/proc/meminfo": meminfo, "/proc/self/cgroup": "0::/system.slice/vmctl.service\n"}, 4000000 << 10, false},
		"unbounded group": {map[string]string{"/proc/meminfo": meminfo, "/proc/self/cgroup": "0::/a\n",
			v2 + "/a/memory.max": "max\n", v2 + "/a/memory.current": "5\n"}, 4000000 << 10, false},
		"bounded group": {map[string]string{"/proc/meminfo": meminfo, "/proc/self/cgroup": "0::/a/b\n",
			v2 + "/a/b/memory.max": "1000000\n", v2 + "/a/b/memory.current": "900000\n",
			v2 + "/a/b/memory.stat": "anon 5\ninactive_file 200000\n"}, 300000, false},
		"group above it": {map[string]string{"/proc/meminfo": meminfo, "/proc/self/cgroup": "0::/a/b\n",
			v2 + "/a/b/memory.max": "max\n", v2 + "/a/memory.max": "1000\n", v2 + "/a/memory.current": "400\n"}, 600, false},
		"group that is full": {map[string]string{"/proc/meminfo": meminfo, "/proc/self/cgroup": "0::/a\n",
			v2 + "/a/memory.max": "1000\n", v2 + "/a/memory.current": "1400\n"}, 0, false},
		"version 1": {map[string]string{"/proc/meminfo": meminfo, "/proc/self/cgroup": "4:cpu,cpuacct:/x\n3:hugetlb,memory:/a\n0::/\n",
			v1 + "/a/memory.limit_in_bytes": "5000\n", v1 + "/a/memory.usage_in_bytes": "4000\n",
			v1 + "/a/memory.stat":         "inactive_file 1\ntotal_inactive_file 70\n",
			v1 + "/memory.limit_in_bytes": "9223372036854771712\n", v1 + "/memory.usage_in_bytes": "4000\n"}, 1070, false},
		"nonsense": {map[string]string{"/proc/meminfo": meminfo, "/proc/self/cgroup": "x\n::\n0::relative\n7:memory\n"}, 4000000 << 10, false},
	} {
		root := t.TempDir()
		for file, text := range c.files {
			path := filepath.Join(root, file)
			if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		got, err := ProcAndSysFS{root}.AvailableMemoryBytes()
		if got != c.want || (err != nil) != c.fails {
			t.Errorf("%s: %d, %v; want %d", name, got, err, c.want)
		}
	}
}

// AvailableMemoryBytes returns a plausible value on this host.
func TestAvailableMemoryOnThisHost(t *testing.T) {
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err != nil {
		t.Fatal(err)
	}
	got, err := ProcAndSysFS{}.AvailableMemoryBytes()
	if err != nil || got <= 0 || got > int64(info.Totalram)*int64(info.Unit) {
		t.Errorf("%d of %d bytes, %v", got, info.Totalram, err)
	}
}

// When less than half of the reserve is free, RAM copies are evicted one at a time, largest first,
// with a growing backoff per guest. New copies are allowed only while more than the reserve is
// free.
func TestMemoryBudget(t *testing.T) {
	const reserve = 1000
	b := NewCheckpointRAMBudget(reserve)
	now := time.Unix(1000, 0)
	copies := []CheckpointRAMCopy{{"small", 10}, {"large", 90}, {"none", 0}}
	update := func(available int64, want string) {
		t.Helper()
		if victim, short := b.UpdateAndPickCopyToEvict(now, available, copies); victim.Guest != want || short != (want != "") {
			t.Errorf("%d available: victim %q, low on memory %t; want %q", available, victim.Guest, short, want)
		}
	}
	wantNewAllowance := func(guest string, want int64) {
		t.Helper()
		if got := b.AllowedGrowthBytes(guest, false, now); got != want {
			t.Errorf("bytes allowed for %s: %d, want %d", guest, got, want)
		}
	}
	wantGrowAllowance := func(guest string, want int64) {
		t.Helper()
		if got := b.AllowedGrowthBytes(guest, true, now); got != want {
			t.Errorf("bytes allowed for %s, which has a copy: %d, want %d", guest, got, want)
		}
	}
	update(5000, "")
	wantNewAllowance("small", 4000)
	update(700, "") // no new copies, but existing ones stay
	wantNewAllowance("small", 0)
	wantGrowAllowance("small", 200)
	update(400, "large")
	wantNewAllowance("large", -1)
	wantGrowAllowance("large", -1)
	wantNewAllowance("small", 0)
	wantGrowAllowance("small", 0)
	copies[1].Bytes = 0
	update(400, "") // the evicted copy's memory is still being freed
	now = now.Add(evictionInterval)
	update(400, "small")
	copies[0].Bytes = 0
	now = now.Add(evictionInterval)
	update(400, "") // nothing is left to evict
	now = now.Add(minEvictionBackoff)
	update(5000, "")
	wantNewAllowance("large", 4000)
	copies[1].Bytes = 90
	update(100, "large")
	now = now.Add(minEvictionBackoff)
	wantNewAllowance("large", -1) // the backoff has doubled
	now = now.Add(minEvictionBackoff)
	wantNewAllowance("large", 0)
	for range 10 {
		update(100, "large")
		now = now.Add(maxEvictionBackoff)
	}
	if duration := b.backoffs["large"].duration; duration != maxEvictionBackoff {
		t.Errorf("the backoff is capped at %v, want maxEvictionBackoff", duration)
	}
	now = now.Add(evictionBackoffReset + time.Second)
	update(5000, "")
	if len(b.backoffs) != 0 {
		t.Errorf("the backoffs were not cleared: %v", b.backoffs)
	}
}

func TestDefaultMemoryReserve(t *testing.T) {
	for total, want := range map[int64]int64{512 * mib: 128 * mib, 4 * gib: 256 * mib, 20 * gib: gib, 256 * gib: 2 * gib} {
		if got := DefaultMemoryReserve(total); got != want {
			t.Errorf("of %d: %d, want %d", total, got, want)
		}
	}
}
