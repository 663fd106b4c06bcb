package vm

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/vm/specs"
)

func fakeSystemStats(t *testing.T, files map[string]string) ProcFS {
	t.Helper()
	root := t.TempDir()
	for name, content := range files {
		path := filepath.Join(root, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return ProcFS{Root: root}
}

func TestProcessUsage(t *testing.T) {
	s := fakeSystemStats(t, map[string]string{
		"/proc/7/stat": "7 (vm-a) b (c)) S 1 7 7 0 -1 4194560 100 0 0 0 250 50 0 0 20 0 5 0 1000 900000 1024 " +
			"18446744073709551615 1 1 0 0 0 0 0 0 0 0 0 0 17 1 0 0 0 0 0",
		"/proc/8/stat": "8 (x) S 1",
	})
	got, err := s.ProcessUsage(7)
	if want := (ProcessUsage{CPU: 3 * time.Second, Resident: 1024 * int64(os.Getpagesize())}); err != nil || got != want {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
	for _, pid := range []int{8, 9} {
		if _, err := s.ProcessUsage(pid); err == nil {
			t.Errorf("process %d: no error", pid)
		}
	}
}

func TestOwnProcessUsage(t *testing.T) {
	before, err := ProcFS{}.ProcessUsage(os.Getpid())
	if err != nil || before.Resident < 1<<20 {
		t.Fatalf("%+v, %v", before, err)
	}
	for {
		now, err := ProcFS{}.ProcessUsage(os.Getpid())
		if err != nil {
			t.Fatal(err)
		}
		if now.CPU > before.CPU { // this loop has used CPU time
			return
		}
	}
}

func TestHostUsage(t *testing.T) {
	files := map[string]string{
		"/proc/stat":                            "cpu  100 100 100 5000 200 50 50 300 90 0\ncpu0 1 1 1 1 1 1 1 1 1 1\ncpu1 1 1 1 1 1 1 1 1 1 1\nintr 7\n",
		"/proc/meminfo":                         "MemTotal:       2048 kB\nMemFree:        100 kB\nMemAvailable:   1024 kB\n",
		"/proc/pressure/memory":                 "some avg10=12.50 avg60=1.00 avg300=0.00 total=5\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=1\n",
		"/sys/class/hwmon/hwmon0/temp1_input":   "45500\n",
		"/sys/class/hwmon/hwmon0/temp2_input":   "-273150\n",
		"/sys/class/thermal/thermal_zone0/temp": "41000\n",
		"/sys/class/net/eth0/device/vendor":     "0x1\n",
	}
	files["/proc/net/dev"] = "Inter-| Receive | Transmit\n face |bytes packets\n" +
		"  eth0: 9 8 1 2 0 0 0 0 7 6 10 20 0 0 0 0\n   br0: 9 8 1 2 0 0 0 0 7 6 10 20 0 0 0 0\n"
	h, err := fakeSystemStats(t, files).HostUsage()
	if err != nil {
		t.Fatal(err)
	}
	if h.CPUs != 2 || h.Busy != 4*time.Second || h.IOWait != 2*time.Second || h.Stolen != 3*time.Second || h.Memory != 2<<20 || h.Available != 1<<20 {
		t.Errorf("got %+v", h)
	}
	if h.MemoryPressure == nil || *h.MemoryPressure != 0.125 || h.Celsius == nil || *h.Celsius != 45.5 {
		t.Errorf("pressure %v, temperature %v", h.MemoryPressure, h.Celsius)
	}
	if names := slices.Collect(maps.Keys(h.NICs)); !slices.Equal(names, []string{"eth0"}) || h.NICs["eth0"] != (NICStats{9, 7, 8, 6, 11, 22}) {
		t.Errorf("NICs: %+v", h.NICs)
	}
	delete(files, "/proc/pressure/memory")
	delete(files, "/sys/class/hwmon/hwmon0/temp1_input")
	delete(files, "/sys/class/thermal/thermal_zone0/temp")
	if h, err = fakeSystemStats(t, files).HostUsage(); err != nil || h.MemoryPressure != nil || h.Celsius != nil {
		t.Errorf("unavailable readings are %v, %v, want nil: %v", h.MemoryPressure, h.Celsius, err)
	}
}

// Some vendors' kernels print a counter that has overflowed as a negative number.
func TestHostUsageIgnoresOtherCounters(t *testing.T) {
	const stat = "cpu  100 100 100 5000 200 50 50 300 90 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n"
	const meminfo = "MemTotal: 2048 kB\nMemAvailable: 1024 kB\n"
	for name, extra := range map[string]struct{ stat, meminfo string }{
		"negative forks":       {stat: "processes -2000000000\n"},
		"negative interrupts":  {stat: "intr 7 -1 8\n"},
		"fewer softirqs":       {stat: "softirq 3 1 2\n"},
		"negative memory":      {meminfo: "Committed_AS: -4 kB\n"},
		"value joined to name": {meminfo: "ShadowCallStack:12345678 kB\n"},
		"empty line":           {stat: "\n", meminfo: "\n"},
	} {
		t.Run(name, func(t *testing.T) {
			h, err := fakeSystemStats(t, map[string]string{"/proc/stat": stat + extra.stat, "/proc/meminfo": extra.meminfo + meminfo}).HostUsage()
			if err != nil || h.CPUs != 1 || h.Busy != 4*time.Second || h.Memory != 2<<20 || h.Available != 1<<20 {
				t.Errorf("got %+v, %v", h, err)
			}
		})
	}
}

func TestHostUsageNeedsCPUTimes(t *testing.T) {
	for _, stat := range []string{"cpu  1 2 3\n", "cpu  1 2 x 4 5 6 7 8\n"} {
		if h, err := fakeSystemStats(t, map[string]string{"/proc/stat": stat, "/proc/meminfo": ""}).HostUsage(); err == nil {
			t.Errorf("%q gives %+v", stat, h)
		}
	}
}

func TestLocalNICStats(t *testing.T) {
	if _, ok := (ProcFS{}).NICStats()["lo"]; !ok {
		t.Errorf("no loopback among %v", ProcFS{}.NICStats())
	}
}

func TestGuestNetworkBytes(t *testing.T) {
	const table = "Inter-| Receive | Transmit\n face |bytes packets\n" +
		" tap10: 1 1 0 0 0 0 0 0 2 1 0 0 0 0 0 0\n  tap1:700 5 0 0 0 0 0 0 300 4 0 0 0 0 0 0\n"
	nics := fakeSystemStats(t, map[string]string{"/proc/net/dev": table}).NICStats()
	s := specs.Spec{NICs: []specs.NIC{{Type: specs.NICTap, Tap: "tap1"}}}
	if sent, received, known := guestNetworkBytes(s, nics); sent != 700 || received != 300 || !known {
		t.Error(sent, received, known)
	}
	if _, _, known := guestNetworkBytes(specs.Spec{NICs: []specs.NIC{{Type: specs.NICUser}}}, nics); known {
		t.Error("traffic was found for a NIC without a tap")
	}
}
