//go:build long

package sites

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/task"
	"vmctl/packaging/lab"
	"vmctl/store/needtest"
	"vmctl/vm/wait"
)

// grow makes three hosts a cluster.
func (w *world) grow(name string, hosts []*lab.Host) {
	ctx, first := w.Context(), hosts[0]
	for _, h := range hosts {
		w.must(h.PowerOn(ctx))
	}
	w.run(first, "cluster", "init", name)
	w.must(hosts[1].JoinVia(ctx, first))
	w.run(first, "ha", "timing", "6s")
	w.run(first, "cluster", "grow")
	w.must(hosts[2].JoinVia(ctx, first))
	w.must(first.WaitForEtcd(ctx, patience))
}

// TestThreeHostsAtEachSite loses a site with two guests, which change their hosts at both sites.
func TestThreeHostsAtEachSite(t *testing.T) {
	w, ctx := newEmptyWorld(t, 6), t.Context()
	shop, office := []*lab.Host{w.A, w.B, w.Node("d")}, []*lab.Host{w.hq, w.Node("e"), w.Node("f")}
	w.grow("shop", shop)
	w.grow("office", office)
	w.addSite(w.B, w.accept())
	w.createTill("restart")
	_, err := w.B.CreateFirmwareGuest(ctx, "db", "--start", "--protection", "restart")
	w.must(err)
	w.run(w.A, "dr", "enable", "db", "--rpo", "1m")
	w.enable()
	for _, h := range shop[1:] {
		w.awaitGuest(w.A, till, lab.ReplicaSynced)
		w.write(w.A, "before-"+h.Name)
		w.run(w.A, "migrate", till, "--to", h.Name)
		w.sendNow(h)
	}
	w.checkIncremental("two migrations")

	w.must(lab.PowerCutAtOnce(ctx, shop...))
	w.run(office[1], "dr", "promote", "db", till, "--confirm-site-off")
	w.checkDisk(w.hq, till, "/dev/vda", "before-d")
	w.awaitGuest(w.hq, till, isStreamed)
	w.awaitGuest(w.hq, till, lab.ReplicaSynced)
	w.run(w.hq, "migrate", till, "--to", "f")
	w.write(w.hq, "promoted")
	for _, h := range shop {
		w.must(h.PowerOn(ctx))
	}
	for _, name := range []string{till, "db"} {
		w.awaitOutput("diverged-2", w.A, "snapshot", "ls", name)
		for _, h := range shop {
			w.refused("would run twice", h, "vm", "start", name)
		}
	}
	for _, name := range []string{till, "db"} {
		w.run(w.B, "dr", "move", name, "--from", "hq", "--timeout", "1s")
		w.awaitGuest(w.A, name, lab.ReplicaSynced)
		w.awaitCopy(w.hq, name)
	}
	w.checkDisk(w.A, till, "/dev/vda", "promoted")
	w.checkIncremental("the failbacks")
	w.awaitOutput("[]", w.hq, "--output", "json", "vm", "ls")
	for _, h := range w.Nodes() {
		w.checkNothingIsLeft(h)
	}
}

func newWorldWithCeph(t *testing.T) *world {
	w := newEmptyWorld(t, 3)
	w.formPairOnCeph()
	w.addSite(w.A, w.accept())
	return w
}

func (w *world) formPairOnCeph() {
	w.must(w.StartCeph(w.Context()))
	w.must(w.FormCluster(w.Context()))
	w.run(w.A, "ha", "timing", "6s")
	for _, h := range []*lab.Host{w.A, w.B} {
		w.run(h, "pool", "add", "san", lab.CephLocation, "--shared", "--default")
	}
}

func (w *world) moveIntoCeph(h *lab.Host) {
	d := w.awaitGuest(h, till, isStreamed).Disks[0]
	w.run(h, "vm", "kill", till)
	w.run(h, "vm", "disk", "move", till, d.Name, "san")
	w.run(h, "vm", "start", till)
}

func TestSharedStorage(t *testing.T) {
	w := newWorldWithCeph(t)
	w.createTill("restart")
	w.enable()
	w.awaitGuest(w.A, till, lab.ReplicaSynced)
	w.run(w.A, "migrate", till)

	// Only a read shows an edit of an RBD image, so the copy of a stopped guest gets newer only with a point.
	w.write(w.B, "first-run")
	w.run(w.B, "vm", "kill", till)
	stopped := w.sendNow(w.B)
	if next := w.awaitCopySince(w.B, till, time.Now()); next.Point == stopped.Point {
		t.Errorf("point %s counts as a copy from %v, although the disk was not read again", next.Point, next.Time)
	}

	w.run(w.B, "vm", "start", till)
	w.write(w.B, "in-ceph")
	former := w.awaitGuest(w.B, till, isStreamed).Disks[0].Path
	w.moveToHQ()
	w.checkDisk(w.hq, till, "/dev/vda", "in-ceph")
	w.write(w.hq, "at-hq")
	listVolumes := func() []string {
		out, err := w.CephCommand(t.Context(), nil, "rbd", "ls", lab.CephPool).Output()
		w.must(err)
		return strings.Fields(string(out))
	}
	w.must(w.CephCommand(t.Context(), nil, "rbd", "snap", "create", lab.CephPool+"/"+listVolumes()[0]+"@undeletable").Run())
	w.run(w.B, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	w.checkDisk(w.B, till, "/dev/vda", "at-hq")
	w.checkIncremental("the round trip")

	// Any host may have written to the former volume, so it stays, and the disk returns beside it.
	if out := w.run(w.B, "events"); !strings.Contains(out, "left "+former) || strings.Contains(out, "replaced-3") {
		t.Errorf("%s was read, or is not reported as left", former)
	}
	w.moveIntoCeph(w.B)
	w.checkDisk(w.B, till, "/dev/vda", "at-hq")
	if volumes := listVolumes(); len(volumes) != 2 {
		t.Errorf("the pool has the volumes %q", volumes)
	}
}

// newWorldWithSlowRead has a stopped guest in Ceph. Its next read takes a while, and begins with a cut of the line.
func newWorldWithSlowRead(t *testing.T, delay time.Duration) (_ *world, isDelayed *atomic.Bool) {
	w, ctx := newEmptyWorld(t, 3), t.Context()
	w.must(errors.Join(w.StartCeph(ctx), w.A.PowerOn(ctx), w.hq.PowerOn(ctx)))
	w.run(w.A, "pool", "add", "san", lab.CephLocation, "--shared", "--default")
	w.addSite(w.A, w.accept())
	w.replicateIdle(till)
	isDelayed = new(atomic.Bool)
	t.Cleanup(task.Start(ctx, func(ctx context.Context) {
		release := w.holdNextRead(ctx)
		w.line.set(shape{})
		wait.Sleep(ctx, delay)
		release()
		isDelayed.Store(true)
	}))
	return w, isDelayed
}

// TestMoveOutlastsASlowDisk has a point take longer to read than a move waits for the line.
func TestMoveOutlastsASlowDisk(t *testing.T) {
	w, isDelayed := newWorldWithSlowRead(t, 62*time.Second)
	if w.run(w.A, "dr", "move", till, "--to", "hq"); !isDelayed.Load() {
		t.Error("the disk was not slowed")
	}
}

func TestMoveReadsASlowDiskOnce(t *testing.T) {
	w, isDelayed := newWorldWithSlowRead(t, 5*time.Second)
	w.await(func() error {
		if !isDelayed.Load() {
			return errors.New("the disk was not slowed")
		}
		return nil
	})
	w.sendNow(w.A)
	var before, after []api.DRPoint
	w.decode(&before, w.hq, "dr", "points", till)
	w.run(w.A, "dr", "move", till, "--to", "hq")
	if w.decode(&after, w.hq, "dr", "points", till); len(after) != len(before)+1 {
		t.Errorf("the move has taken %d points", len(after)-len(before))
	}
}

// holdNextRead waits until host a reads a stopped guest's disk.
func (w *world) holdNextRead(ctx context.Context) (release func()) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for wait.Sleep(ctx, time.Millisecond) {
		processes, _ := w.A.Processes(ctx)
		if i := slices.IndexFunc(processes, isDiskReader); i >= 0 {
			_ = syscall.Kill(processes[i].PID, syscall.SIGSTOP)
			return func() { _ = syscall.Kill(processes[i].PID, syscall.SIGCONT) }
		}
	}
	w.Error("no disk was read")
	return func() {}
}

func isDiskReader(p lab.Process) bool {
	program, _ := os.Readlink(fmt.Sprintf("/proc/%d/exe", p.PID))
	return strings.HasSuffix(program, "/qemu-nbd")
}

// TestSitesOfTheLatestRelease upgrades one site after the other, and moves a guest there and back in between.
func TestSitesOfTheLatestRelease(t *testing.T) {
	needtest.Root(t)
	needtest.QEMU(t)
	needtest.Commit(t, string(lab.LatestRelease))

	for _, order := range []string{"ab c", "c ab"} {
		t.Run(order, func(t *testing.T) {
			w := newEmptyWorld(t, 3)
			released, err := lab.LatestRelease.BuildVmctl(t.Context(), repoRoot)
			w.must(err)
			for _, h := range w.Hosts() {
				h.SetAgentBinary(released)
			}

			w.must(w.FormCluster(t.Context()))
			w.addSite(w.A, w.accept())
			w.createTill("restart")
			w.enable()

			for hosts := range strings.FieldsSeq(order) {
				for _, name := range hosts {
					w.upgrade(w.Node(string(name)))
				}
				w.moveThereAndBack(hosts)
			}
		})
	}
}

func (w *world) upgrade(h *lab.Host) {
	w.must(h.KillAgent())
	h.SetAgentBinary(binary)
	w.must(h.StartAgent(w.Context()))
	w.awaitGuest(w.A, till, lab.ReplicaSynced)
}

func (w *world) moveThereAndBack(text string) {
	w.write(w.A, "there-"+text)
	w.sendNow(w.A)
	w.run(w.A, "dr", "move", till, "--to", "hq", "--timeout", "1s")
	w.checkDisk(w.hq, till, "/dev/vda", "there-"+text)
	w.awaitCopy(w.A, till)

	w.write(w.hq, "back-"+text)
	w.run(w.A, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	w.checkDisk(w.A, till, "/dev/vda", "back-"+text)
	w.awaitGuest(w.A, till, lab.ReplicaSynced)
	w.awaitCopy(w.hq, till)
	w.checkIncremental("the round trip")
}
