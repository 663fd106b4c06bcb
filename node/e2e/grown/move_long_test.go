//go:build long

package grown

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/vm"
)

var moveDisk = flag.Int64("move.disk", 256<<20, "the size of the full disk that a planned move copies, in bytes")

// lastEvent returns a host's latest event of a kind, or the zero Event.
func (c *cluster) lastEvent(h *lab.Host, kind string) (last api.Event) {
	c.t.Helper()
	c.must(h.API().Events(c.t.Context(), api.EventFilter{}, func(e api.Event) error {
		if e.Kind == kind && e.Node == h.Name {
			last = e
		}
		return nil
	}))
	return last
}

// expectProtectedChange checks that the owner has changed the guest's pair since began, that the guest stayed protected, and that the
// new replica needed a resync of a small part of the disk only.
func (c *cluster) expectProtectedChange(owner, partner *lab.Host, began time.Time) {
	c.t.Helper()
	var synced api.Event
	c.eventually(func() error { // the events follow the change of state
		changed := c.lastEvent(owner, "replica-reassigned")
		if synced = c.lastEvent(owner, "replica-synced"); changed.Time.Before(began) || synced.Time.Before(began) {
			return fmt.Errorf("%s has not reported both a change of pair and a resync; the last ones are %q and %q", owner.Name, changed.Message, synced.Message)
		}
		return nil
	})
	// The owner delays its alarm, but the new partner's decisions show even a moment without a failover.
	c.must(partner.API().Events(c.t.Context(), api.EventFilter{Since: began}, func(e api.Event) error {
		if e.Kind == "unprotected" || e.Kind == "decision" && strings.Contains(e.Message, "lacks acknowledged writes") {
			c.t.Errorf("the guest was unprotected: %s reports: %s", e.Node, e.Message)
		}
		return nil
	}))
	if compared, _ := strconv.ParseInt(regexp.MustCompile(`\d+`).FindString(synced.Message), 10, 64); compared > 32<<20 {
		c.t.Errorf("the seed was not used: %s", synced.Message)
	}
}

// TestPlannedMove moves the replica of a writing guest, and then the guest, to hosts that have none of its
// data. The old replica must stay usable for the duration of the copy.
func TestPlannedMove(t *testing.T) {
	c, ctx, image := newCluster(t, 4), t.Context(), filepath.Join(t.TempDir(), "disk.raw")
	third, fourth := c.Node("c"), c.Node("d")
	c.must(lab.WriteRandomBootDisk(image, *moveDisk, 16<<20))
	c.run(c.A, "vm create till --memory 32M --firmware bios --protection restart --replica-on b --start --disk image="+image)
	c.guests++
	till := c.waitForPair("till", c.A, c.B)

	c.run(c.A, "vm set till --resync-rate 1M --replica-on c")
	c.eventually(func() error {
		if third.CheckHasNoCopyOf(ctx, till.UUID) == nil {
			return fmt.Errorf("the copy has not begun")
		}
		return nil
	})
	c.expectOutput(fourth, "vm ls", "synced, copying to c")
	c.expectRefusal(third, "ha promote till --confirm-peer-off", "its replica is on node b")
	c.powerCut(c.A)
	c.runSoon(c.B, "vm set till --resync-rate 0")
	c.eventually(func() error { // the cluster as a whole is not protected while etcd lacks a member
		guests, err := c.WaitUntilProtected(ctx, c.guests, patience)
		if v := guests["till"]; err == nil && (v.Owner != c.B.Name || v.Replica.Node != third.Name) {
			return fmt.Errorf("till runs on %s and has its replica on %s", v.Owner, v.Replica.Node)
		}
		return err
	})
	c.powerOn(c.A)
	c.waitForPair("till", c.B, third)

	began := time.Now()
	c.run(c.A, "vm set till --replica-on d")
	c.waitForPair("till", c.B, fourth)
	c.expectProtectedChange(c.B, fourth, began)
	c.run(c.A, "vm verify till")
	c.run(c.A, "vm set till --replica-on=")
	c.waitTidy()

	began = time.Now()
	if out := c.run(c.A, "--output json migrate till --to c"); !strings.Contains(out, `"seeding"`) {
		t.Errorf("the migration reports no seeding:\n%s", out)
	}
	c.expectProtectedChange(c.B, third, began)
	c.waitForPair("till", third, c.B)
	c.run(c.A, "vm verify till")
	c.waitTidy()
}

// TestReplicaMoveIsAJob checks which commands a slow move lets pass and gives way to, and that it outlasts its agent as a stored operation.
func TestReplicaMoveIsAJob(t *testing.T) {
	c, image := newCluster(t, 3), filepath.Join(t.TempDir(), "disk.raw")
	third := c.Node("c")
	c.must(lab.WriteRandomBootDisk(image, 64<<20, 1<<20))
	c.run(c.A, "vm create till --memory 32M --firmware bios --protection restart --replica-on b --start --disk image="+image)
	c.guests++
	c.waitForPair("till", c.A, c.B)
	seeding := func() (id string) {
		c.eventually(func() error {
			jobs, err := c.B.API().Jobs(t.Context())
			if err != nil || len(jobs) != 1 || jobs[0].Operation != "move of the replica to node c" || jobs[0].Phase != "seeding" {
				return fmt.Errorf("the jobs are %+v: %v", jobs, err)
			}
			id = jobs[0].ID
			return nil
		})
		return id
	}
	c.run(c.A, "vm set till --resync-rate 1M --replica-on c")
	first := seeding()
	c.run(c.A, "snapshot create till monday --no-memory")
	c.run(c.A, "vm set till --label use=shop")
	c.run(c.A, "migrate till --to b --dry-run")
	c.expectRefusal(c.A, "vm rm till", "it is running")
	c.expectRefusal(c.B, "job cancel "+first, "--replica-on")
	if seeding() != first {
		t.Error("a command has interrupted the move")
	}

	c.powerCut(c.A)
	c.eventually(func() error {
		if undone := c.lastEvent(c.B, "operation-undone"); !strings.Contains(undone.Message, first) {
			return fmt.Errorf("the new owner has not undone the move: %q", undone.Message)
		}
		return nil
	})
	c.powerOn(c.A)
	c.runSoon(c.B, "vm set till --resync-rate 0")
	c.waitForPair("till", c.B, third)

	c.run(c.B, "vm set till --resync-rate 1M --replica-on a")
	c.eventually(func() error {
		if out := c.run(third, "job ls"); !strings.Contains(out, "move of the replica to node a") {
			return fmt.Errorf("the jobs are:\n%s", out)
		}
		return nil
	})
	c.run(c.B, "migrate till --to c")
	if failed := c.lastEvent(c.B, "replica-move-failed"); strings.Contains(failed.Message, "migrated") {
		t.Errorf("giving way counts as a failure: %s", failed.Message)
	}
}

// TestPowerCutDuringAMoveToAThirdHost cuts the source's power as each phase of a migration to a host without a replica begins.
func TestPowerCutDuringAMoveToAThirdHost(t *testing.T) {
	c, ctx := newCluster(t, 3), t.Context()
	errCut := errors.New("the power was cut")
	for _, phase := range []string{"seeding", "pre-copy", "stop-and-copy", api.MigrationDone} {
		c.startWriter(c.A, "till", "--replica-on b")
		till, logs := c.waitForPair("till", c.A, c.B), writerLogs{}
		_, err := c.A.API().Migrate(ctx, "till", api.MigrationOptions{To: "c", MaxBandwidth: 1 << 20}, func(m api.Migration) error {
			if m.Phase != phase && !slices.ContainsFunc(m.Phases, func(p api.MigrationPhase) bool { return p.Phase == phase }) {
				return nil
			}
			t.Logf("cut in phase %s", m.Phase)
			c.powerCut(c.A)
			return errCut
		})
		if !errors.Is(err, errCut) {
			t.Fatalf("the migration did not reach the phase %s: %v", phase, err)
		}
		logs.collect(c.Nodes(), till.UUID)
		c.waitNoticed()
		c.powerOn(c.A)
		c.expectNoWriteLost("till", logs)
		if owner := c.Node(c.waitProtected()["till"].Owner); owner != c.B { // the replica first returns to where --replica-on wants it
			c.waitForPair("till", owner, c.B)
		}
		c.run(c.A, "vm verify till")
		c.removeAllGuests()
	}
}

// TestStoppedGuestGetsANewReplica loses first the replica's host of a stopped guest, and then its owner.
func TestStoppedGuestGetsANewReplica(t *testing.T) {
	c, ctx, image := newCluster(t, 4), t.Context(), filepath.Join(t.TempDir(), "disk.raw")
	c.run(c.A, "cluster set --reprotect-after 5s")
	c.must(lab.WriteBootDisk(image, "intact", 64<<20))
	c.run(c.A, "vm create till --memory 32M --firmware bios --protection restart --start --disk image="+image)
	c.guests++
	till := c.waitProtected()["till"]
	former := c.Node(till.Replica.Node)
	c.run(c.A, "vm kill till")
	c.powerCut(former)
	var replica *lab.Host
	c.eventually(func() error {
		status, err := c.A.API().HA(ctx)
		c.must(err)
		if replica = c.Node(status.Guests[0].Partner); replica == nil || replica == former || status.Guests[0].Outdated {
			return fmt.Errorf("the guest has no new replica: %+v", status.Guests[0])
		}
		return nil
	})
	c.waitForEtcd() // until the lost member is replaced, etcd would not survive the next power cut
	c.powerOn(former)
	c.eventually(func() error { return former.CheckHasNoCopyOf(ctx, till.UUID) })
	c.lose(c.A)
	c.runSoon(replica, "ha promote till --confirm-peer-off")
	c.runSoon(replica, "vm start till")
	c.expectOutput(replica, "vm logs till", "intact")
}

// TestFailoverDuringTheMemoryCopy cuts the owner's power after a change of pair, when the new replica has the guest's
// disks but not its memory. The guest must boot there.
func TestFailoverDuringTheMemoryCopy(t *testing.T) {
	c, ctx := newCluster(t, 3), t.Context()
	third := c.Node("c")
	c.run(c.A, "ha timing 6s") // heartbeats queue behind the copy
	c.startShop(c.A, "--replica-on", "b")
	c.waitProtected()
	c.must(third.LimitBandwidth(ctx, 8e6))
	c.run(c.B, "vm set shop --replica-on c")
	_, err := c.A.WaitForGuestState(ctx, patience, func(v api.VM) error {
		if v.Replica == nil || v.Replica.Node != "c" || !v.Replica.Bootable {
			return fmt.Errorf("the replica is %+v", v.Replica)
		}
		return nil
	})
	c.must(err)
	for command, want := range map[string]string{
		"status":       "until its memory is copied to c",
		"vm ls":        "resync of memory, now only restart",
		"ha what-if a": "boots",
	} {
		c.expectOutput(c.B, command, want)
	}
	cut := c.powerCut(c.A)
	c.must(third.RemoveBandwidthLimit(ctx))
	period, err := c.detector.WaitForGuestRunningOn(ctx, "c", cut, patience)
	if c.must(err); period.BootID == c.bootID {
		t.Error("the memory copy had ended before the power cut")
	}
	t.Log(c.run(third, "events"))
	c.powerOn(c.A)
	c.waitTidy()
	c.run(third, "vm verify shop")
}

// TestMigrationIgnoresReplicaOn migrates a guest to a third host while its replica, which belongs elsewhere, is out of sync.
func TestMigrationIgnoresReplicaOn(t *testing.T) {
	c := newCluster(t, 3)
	for range 4 {
		c.run(c.A, "--node a vm create till --memory 32M --disk 16M --protection resume --replica-on b --start")
		c.run(c.A, "vm disk add till 8M")
		c.run(c.A, "migrate till --to c")
		c.guests = 1
		c.waitForPair("till", c.Node("c"), c.B)
		c.run(c.A, "vm rm --force till")
	}
}

// BenchmarkPlannedMove moves the replica of a writing guest with 4 GiB of memory, half of it filled, from host to host.
func BenchmarkPlannedMove(b *testing.B) {
	c, image := newCluster(b, 3), filepath.Join(b.TempDir(), "disk.raw")
	c.must(lab.WriteRandomBootDisk(image, *moveDisk, 16<<20))
	c.run(c.A, "vm create till --memory 4G --firmware bios --protection restart --replica-on b --start --disk image="+image)
	c.must(os.Remove(image))
	waitForReplica := func(node string) (till api.VM) {
		c.must(lab.Eventually(b.Context(), time.Hour, func() (err error) {
			if till, err = c.A.API().VM(b.Context(), "till"); err == nil && (till.Covered() != till.Protection.Level || till.Replica.Node != node) {
				err = fmt.Errorf("the replica is %+v", till.Replica)
			}
			return err
		}))
		return till
	}
	memory, err := os.OpenFile(vm.NewLayout("", "", c.A.GuestRAMDir(), waitForReplica("b").UUID).RAMPath(), os.O_WRONLY, 0)
	c.must(err)
	defer memory.Close()
	_, err = io.CopyN(io.NewOffsetWriter(memory, 1<<30), rand.NewChaCha8([32]byte{}), 2<<30) // the guest never uses that range
	c.must(err)
	c.run(c.A, "vm set till --protection resume")
	waitForReplica("b")

	var seeding, bootOnly time.Duration
	for next, previous := "c", "b"; b.Loop(); next, previous = previous, next {
		c.eventually(func() error { return c.Node(next).CheckHasNoCopyOf(b.Context(), waitForReplica(previous).UUID) })
		began := time.Now()
		c.run(c.A, "vm set till --replica-on "+next)
		waitForReplica(next)
		c.expectProtectedChange(c.A, c.Node(next), began)
		bootable := c.lastEvent(c.A, "replica-bootable").Time.Time
		if bootable.Before(began) {
			b.Fatalf("the events do not describe this move:\n%s", c.run(c.A, "events"))
		}
		seeding += bootable.Sub(began)
		bootOnly += c.lastEvent(c.A, "replica-synced").Time.Sub(bootable)
	}
	for unit, total := range map[string]time.Duration{"s-seeding": seeding, "s-boot-only": bootOnly} {
		b.ReportMetric(total.Seconds()/float64(b.N), unit)
	}
}
