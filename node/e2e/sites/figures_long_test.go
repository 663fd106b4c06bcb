//go:build long

package sites

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/task"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/postgres"
)

var (
	dataGiB  = flag.Int64("line.data", 1, "GiB of data on the guest's disk")
	duration = flag.Duration("line.time", 3*time.Minute, "how long the guest is replicated through the slow line")
)

// TestSlowLine checks the traffic, and reports the age of the copy, which depends on the machine.
func TestSlowLine(t *testing.T) {
	w := newWorld(t)
	dir := t.TempDir()
	boot, image := filepath.Join(dir, "boot"), filepath.Join(dir, "disk.raw")
	gcc := exec.Command("gcc", "-nostdlib", "-static", "-Wl,-Ttext=0x7c00,--oformat=binary,--build-id=none", "-o", boot, "testdata/scatter.S")
	if out, err := gcc.CombinedOutput(); err != nil {
		t.Fatalf("assemble the guest: %v: %s", err, out)
	}
	w.must(lab.WriteRandomBootDisk(image, *dataGiB<<30, 0))
	w.must(exec.Command("dd", "if="+boot, "of="+image, "conv=notrunc").Run())
	w.must(os.Truncate(image, 1<<40))
	w.run(w.A, "vm", "create", till, "--memory", "4G", "--disk", "format=raw,path="+image, "--protection", "none", "--start")
	uuid := w.awaitGuest(w.A, till, lab.GuestInState("running")).UUID
	writes := func() int64 {
		info, err := os.Stat(filepath.Join(w.A.StateDir(), "guests", uuid, "serial.log"))
		w.must(err)
		return info.Size()
	}
	began := time.Now()
	w.run(w.A, "dr", "enable", till, "--rpo", "1m")
	w.must(lab.Eventually(t.Context(), time.Duration(*dataGiB)*5*time.Minute, func() error {
		time.Sleep(time.Second)
		if copied, err := w.copyOf(w.hq, till); err != nil || copied.Point == "" {
			return errors.Join(err, fmt.Errorf("no first copy: %+v", copied))
		}
		return nil
	}))
	t.Logf("the first copy of %d GiB took %.0f s", *dataGiB, time.Since(began).Seconds())
	w.awaitCopy(w.hq, till)

	slow := shape{bytesPerSecond: 2_000_000 / 8, delay: 300 * time.Millisecond}
	w.line.set(slow)
	defer task.Start(t.Context(), func(ctx context.Context) { task.Every(ctx, 40*time.Second, func() { w.line.set(slow) }) })()
	var oldest float64
	// watch returns when a point arrives after some time, with the time at which that point was taken.
	watch := func(span time.Duration) time.Time {
		var last string
		for end := time.Now().Add(span); ; time.Sleep(250 * time.Millisecond) {
			copied, err := w.copyOf(w.hq, till)
			w.must(err)
			if oldest = max(oldest, *copied.AgeSeconds); *copied.AgeSeconds > patience.Seconds() {
				t.Fatalf("the replication has stopped: %+v", copied)
			}
			if last != "" && copied.Point != last && time.Now().After(end) {
				return copied.Time.Time
			}
			last = copied.Point
		}
	}
	first := watch(0)
	w.line.bytes.Store(0)
	began, before := time.Now(), writes()
	last := watch(*duration)
	sent, perSecond := w.line.bytes.Load(), float64(writes()-before)/time.Since(began).Seconds()
	ratio := float64(sent) / (perSecond * last.Sub(first).Seconds() * 4096)
	t.Logf("%.0f s with %.1f writes a second: the copy was at most %.1f s old; %.1f MiB crossed the line, %.3f times the written pages",
		time.Since(began).Seconds(), perSecond, oldest, float64(sent)/(1<<20), ratio)
	if ratio > 1.3 || perSecond < 10 {
		t.Error("the traffic exceeds 1.3 times the written pages, or the guest has not written")
	}
}

func TestPromotedPostgreSQL(t *testing.T) {
	w, ctx := newWorld(t), t.Context()
	files, err := postgres.Server{Scale: 2, DiskMiB: 1024, Checksums: true}.BootFiles(ctx, repoRoot, t.TempDir(), testGuest)
	w.must(err)
	_, err = w.A.CreateGuest(ctx, files, "--memory", "512M", "--protection", "none")
	w.must(err)
	w.run(w.A, "vm", "disk", "add", lab.GuestName, "4T,name=archive")
	query := func(text string) (out string) {
		w.await(func() (err error) {
			time.Sleep(200 * time.Millisecond)
			out, err = postgres.Query(ctx, w.Lab, text)
			return err
		})
		return strings.TrimSpace(out)
	}
	query("create table done (id int primary key); insert into done values (1)")
	w.run(w.A, "dr", "enable", lab.GuestName, "--rpo", "1m")
	w.awaitCopy(w.A, lab.GuestName)
	stopLoad := task.Start(ctx, func(ctx context.Context) {
		for ctx.Err() == nil {
			_, _ = postgres.Query(ctx, w.Lab, "update pgbench_accounts set abalance = abalance + 1 where aid % 997 = floor(random() * 997)")
		}
	})
	w.awaitCopy(w.A, lab.GuestName)
	w.must(lab.PowerCutAtOnce(ctx, w.A, w.B, w.Witness))
	stopLoad()

	began := time.Now()
	w.run(w.hq, "dr", "promote", lab.GuestName, "--confirm-site-off")
	started := time.Since(began)
	if rows := query("insert into done values (2) on conflict do nothing; select count(*) from done"); !strings.HasSuffix(rows, "2") {
		t.Errorf("the table has %q rows", rows)
	}
	t.Logf("the guest ran %.1f s after the command, and PostgreSQL answered after %.1f s", started.Seconds(), time.Since(began).Seconds())
	if out, err := postgres.Command(ctx, w.Lab, "pg_amcheck", "--schema=public", "--heapallindexed", postgres.ConnInfo).CombinedOutput(); err != nil || len(out) > 0 {
		t.Fatalf("pg_amcheck: %v: %s", err, out)
	}

	for _, h := range []*lab.Host{w.Witness, w.A, w.B} {
		w.must(h.PowerOn(ctx))
	}
	w.line.bytes.Store(0)
	_, err = w.hq.WaitForGuestState(ctx, 5*patience, isStreamed)
	w.must(err)
	t.Logf("the disks had been streamed after %.0f s", time.Since(began).Seconds())
	w.awaitOutput("diverged-2", w.A, "snapshot", "ls", lab.GuestName)
	w.run(w.A, "dr", "move", lab.GuestName, "--from", "hq", "--timeout", "1s")
	var points []api.DRPoint
	w.decode(&points, w.hq, "dr", "points", lab.GuestName)
	sent, size := w.line.bytes.Load(), points[0].Bytes
	if t.Logf("the failback of %d MiB has sent %d KiB", size>>20, sent>>10); sent > size/10 || query("select count(*) from done") != "2" {
		t.Error("the failback has sent more than the changes, or has lost a row")
	}
}
