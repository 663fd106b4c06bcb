//go:build long

package chaos

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/faultyfs"
	"vmctl/store/seedtest"
)

var (
	seed       = flag.Uint64("chaos.seed", 0, "seed of the faults; 0: VMCTL_TEST_SEED")
	maxFaults  = flag.Int("chaos.faults", 1000, "at most so many faults")
	timeBudget = flag.Duration("chaos.time", 170*time.Second, "no new batch of faults after this time")
	firstBatch = flag.Int("chaos.from", 1, "leave out the batches of faults before this one")
)

// diskSize is the size of each host's state file system, and also of its RAM directory.
const diskSize = 512 << 20

// chaos holds the state of one test run.
type chaos struct {
	*lab.Lab
	t             *testing.T
	vm            api.VM
	recorder      *lab.SplitBrainDetector
	hosts         map[string]*supervisedHost
	storage       map[string]*faultyfs.FS // by host; empty unless disks can fail
	shared        bool                    // the guest has its disk in Ceph, and protection restart
	began         time.Time
	bootChecker   bootChecker
	baselineFiles map[bool][]string // baseline file lists of the owner (true) and the standby (false)

	claims claims

	mu         sync.Mutex
	log        []string
	causes     []bootCause
	batchKinds map[string]bool // fault kinds that took effect in the current batch
	hitsByKind map[string]int
}

// logf prints a timestamped line and appends it to the fault log.
func (c *chaos) logf(format string, args ...any) {
	line := fmt.Sprintf("%s %7.2f s  %s", time.Now().Format("15:04:05.000"), time.Since(c.began).Seconds(), fmt.Sprintf(format, args...))
	c.mu.Lock()
	c.log = append(c.log, line)
	c.mu.Unlock()
	fmt.Println(line)
}

// TestChaos injects overlapping faults of processes, hosts and the network into a pair with one link.
func TestChaos(t *testing.T) {
	c := newChaos(t)
	c.setUp(c.mountSmallFileSystems)
	c.run(newSchedule(*seed, hostFaults, 2, 5))
}

// TestComponentChaos injects single and double faults of uplinks, the replication link and disks into a
// pair that has a direct cable beside the LAN.
func TestComponentChaos(t *testing.T) {
	c := newChaos(t)
	c.setUp(c.addFallibleComponents)
	c.run(newSchedule(*seed, componentFaults, 1, 2))
}

// TestSharedStorageChaos injects single and double faults into a pair whose guest has its disk in Ceph. The
// hosts have a direct cable, and reach Ceph over the LAN.
func TestSharedStorageChaos(t *testing.T) {
	c := newChaos(t)
	c.shared = true
	c.setUp(func() {
		c.must(errors.Join(c.AddDirectCable(t.Context()), c.StartCeph(t.Context()),
			c.A.WriteAgentConfig("disk-timeout: 5s\n"), c.B.WriteAgentConfig("disk-timeout: 5s\n")))
	})
	c.run(newSchedule(*seed, sharedStorageFaults, 1, 2))
}

func newChaos(t *testing.T) *chaos {
	if *seed == 0 {
		*seed = seedtest.Seed()
	}
	c := &chaos{
		t:          t,
		began:      time.Now(),
		hosts:      map[string]*supervisedHost{},
		storage:    map[string]*faultyfs.FS{},
		hitsByKind: map[string]int{},
		batchKinds: map[string]bool{},
	}
	c.logf("seed %d: again with -run %s -chaos.seed=%d -chaos.faults=%d -chaos.time=%v", *seed, t.Name(), *seed, *maxFaults, *timeBudget)
	return c
}

func (c *chaos) run(schedule schedule) {
	t := c.t
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	var tasks sync.WaitGroup
	defer tasks.Wait()
	defer cancel()
	for _, h := range c.Hosts() {
		p := &supervisedHost{Host: h, log: c.logf, on: true}
		c.hosts[h.Name] = p
		tasks.Go(func() { p.supervise(ctx) })
	}
	tasks.Go(func() { c.watchClaims(ctx) })
	began, injected := time.Now(), 0
	for n := 1; injected < *maxFaults && time.Since(began) < *timeBudget && !t.Failed(); n++ {
		faults := schedule.batch(*maxFaults - injected)
		if n < *firstBatch {
			continue
		}
		injected += len(faults)
		c.injectBatch(n, faults)
		c.heal()
		c.check()
	}
	if !t.Failed() && !c.shared { // the last check has verified the only copy of a shared disk
		c.finish()
	}
	c.logf("seed %d: %d faults; those that hit something: %v", *seed, injected, c.hitsByKind)
	c.logf("%s", c.summary())
}

// mountSmallFileSystems gives the hosts file systems that a fault can fill.
func (c *chaos) mountSmallFileSystems() {
	for _, h := range c.Hosts() {
		c.must(h.MountStateTmpfs(diskSize))
		if h != c.Witness {
			c.must(h.MountGuestRAMTmpfs(diskSize))
		}
	}
}

// addFallibleComponents gives the nodes a direct cable, and storage for guests that can fail.
func (c *chaos) addFallibleComponents() {
	c.must(c.AddDirectCable(c.t.Context()))
	for _, h := range []*lab.Host{c.A, c.B} {
		storage, err := faultyfs.Mount(filepath.Join(h.Dir(), "backing"), filepath.Join(h.StateDir(), "guests"))
		c.must(err)
		c.t.Cleanup(func() { _ = storage.Close() })
		c.storage[h.Name] = storage
		c.must(h.WriteAgentConfig("disk-timeout: 5s\n"))
	}
}

// setUp creates the lab, lets prepare equip its hosts, and creates the cluster and the protected guest.
func (c *chaos) setUp(prepare func()) {
	t, ctx := c.t, c.t.Context()
	root, err := filepath.Abs("../../..")
	c.must(err)
	binary, files, err := lab.BuildVmctlAndGuest(ctx, root, t.TempDir())
	c.must(err)
	c.Lab, err = lab.New(ctx, binary, t.Logf)
	c.must(err)
	t.Cleanup(func() {
		if t.Failed() {
			c.saveLogs()
		}
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	prepare()
	c.must(c.FormCluster(ctx))
	protection := "resume"
	if c.shared {
		protection = "restart"
		for _, h := range []*lab.Host{c.A, c.B} {
			_, err = h.RunVmctl(ctx, "pool", "add", "san", lab.CephLocation, "--shared", "--default")
			c.must(err)
		}
	}
	c.vm, err = c.A.CreateGuest(ctx, files, "--protection", protection)
	c.must(err)
	_, err = c.A.API().Change(ctx, lab.GuestName, []byte("restart: {attempts: 1000, backoff_seconds: 0.01}"))
	c.must(err)
	c.recorder, err = c.StartSplitBrainDetector(context.WithoutCancel(ctx), c.vm.UUID)
	c.must(err)
	t.Cleanup(func() {
		for _, overlap := range c.recorder.Stop() {
			t.Error("the guest ran twice or is corrupt:", overlap)
		}
	})
	_, err = c.WaitForGuestResponse(ctx, time.Minute)
	c.must(err)
	_, err = c.A.WaitForGuestState(ctx, 2*time.Minute, c.protectedSince(time.Now()))
	c.must(err)
	c.logf("%s runs on a", c.vm.Name)
	c.must(errors.Join(c.checkFiles(c.A, true), c.checkFiles(c.B, false)))
}

func (c *chaos) must(err error) {
	c.t.Helper()
	if err != nil {
		c.logf("FAILED: %v", err)
		c.t.Fatal(err)
	}
}

// violationf reports a violated invariant. The run ends after the current batch of faults.
func (c *chaos) violationf(format string, args ...any) {
	c.logf("WRONG: "+format, args...)
	c.t.Errorf(format, args...)
}

// finish stops the guest and verifies its disk on the owner and on the peer.
func (c *chaos) finish() {
	ctx := c.t.Context()
	v, err := c.A.GetTestGuest(ctx)
	c.must(err)
	owner := c.hosts[v.Owner]
	_, err = owner.RunVmctl(ctx, "vm", "stop", lab.GuestName, "--timeout", "20s")
	c.must(err)
	report, err := owner.VerifyStoppedGuestDisks(ctx, c.vm.UUID)
	c.must(err)
	c.logf("disk of the owner: %s", report)
	report, err = c.hosts[map[string]string{"a": "b", "b": "a"}[v.Owner]].VerifyStoppedGuestDisks(ctx, c.vm.UUID)
	c.must(err)
	c.logf("disk of the replica: %s", report)
}

// saveLogs copies the fault log and the hosts' logs and events to a directory that outlives the
// test.
func (c *chaos) saveLogs() {
	dir, err := os.MkdirTemp("", fmt.Sprintf("vmctl-chaos-%d-", *seed))
	if err != nil {
		c.t.Error(err)
		return
	}
	c.mu.Lock()
	lines := append([]string(nil), c.log...)
	c.mu.Unlock()
	if c.recorder != nil {
		for _, s := range c.recorder.GuestRunPeriods() {
			lines = append(lines, fmt.Sprintf("stint on %s %s-%s counter %d-%d token %s",
				s.Node, s.FirstSeen.Format("15:04:05.000"), s.LastSeen.Format("15:04:05.000"), s.FirstStep, s.LastStep, s.BootID))
		}
	}
	_ = os.WriteFile(filepath.Join(dir, "faults.log"), []byte(strings.Join(lines, "\n")+"\n"), 0o644)
	for _, h := range c.Hosts() {
		copies := map[string]string{h.AgentLogPath(): h.Name + ".log"}
		guest := filepath.Join(h.StateDir(), "guests", c.vm.UUID)
		for _, name := range []string{"serial.log", "qemu.log", "exit.json"} {
			copies[filepath.Join(guest, name)] = h.Name + "-" + name
		}
		for from, to := range copies {
			if data, err := os.ReadFile(from); err == nil {
				_ = os.WriteFile(filepath.Join(dir, to), data, 0o644)
			}
		}
		if out, err := h.RunVmctl(context.Background(), "events"); err == nil && h.Name != "w" {
			_ = os.WriteFile(filepath.Join(dir, h.Name+"-events.txt"), []byte(out), 0o644)
		}
	}
	c.t.Logf("seed %d: the host and fault logs are saved in %s", *seed, dir)
	fmt.Println("kept in", dir)
}
