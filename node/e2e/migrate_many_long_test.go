//go:build long

package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestMigrateMany migrates guests in both directions at once, then drains a host. The cost of a
// migration should depend on the disk and memory that a guest uses, not on their size.
func TestMigrateMany(t *testing.T) {
	l, err := lab.New(t.Context(), binary, t.Logf)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(err)
	defer func() { must(l.Close()) }()
	must(l.FormCluster(t.Context()))
	disk := filepath.Join(l.Dir, "large.raw")
	must(writePartlyUsedDisk(disk, 10<<30, *manyUsedMiB<<20))
	defer os.Remove(disk)

	names := []string{"large"}
	_, err = l.A.CreateIdleGuest(t.Context(), "large", files, "--memory", *largeGuestMemory)
	must(err)
	_, err = l.B.CreateIdleGuest(t.Context(), "other", files)
	must(err)
	for i := range *manyGuests {
		name := fmt.Sprintf("guest%d", i)
		_, err := l.A.CreateIdleGuest(t.Context(), name, files, "--disk", "image="+disk)
		must(err)
		names = append(names, name)
	}
	checkRunningOn := func(host *lab.Host, name string) error {
		v, err := host.API().VM(t.Context(), name)
		if err == nil && (v.Owner != host.Name || v.State != "running") {
			err = fmt.Errorf("%s belongs to %s and is %s: %s", name, v.Owner, v.State, v.Reason)
		}
		return err
	}
	booted := func(host *lab.Host, name string) func() error {
		return func() error {
			v, err := host.API().VM(t.Context(), name)
			return errors.Join(err, checkRunningOn(host, name), host.CheckGuestBooted(v.UUID))
		}
	}
	for _, name := range names {
		must(lab.Eventually(t.Context(), 2*time.Minute, booted(l.A, name)))
	}
	must(lab.Eventually(t.Context(), 2*time.Minute, booted(l.B, "other")))

	moved := make(chan error, 2)
	move := func(ctx context.Context, from *lab.Host, name string) {
		began := time.Now()
		m, err := from.API().Migrate(ctx, name, api.MigrationOptions{}, func(api.Migration) error { return nil })
		t.Logf("%s: %.1f s, downtime %.2f s, %.0f MB of memory in %d rounds, %v", name, time.Since(began).Seconds(), m.DowntimeSeconds, float64(m.SentBytes)/1e6, m.Rounds, m.Phases)
		moved <- err
	}
	go move(t.Context(), l.A, "large")
	go move(t.Context(), l.B, "other")
	must(errors.Join(<-moved, <-moved))
	must(errors.Join(checkRunningOn(l.B, "large"), checkRunningOn(l.A, "other")))

	began := time.Now()
	_, err = l.A.RunVmctl(t.Context(), "node", "maintenance", "on")
	must(err)
	t.Logf("%d guests migrated in %.1f s", *manyGuests+1, time.Since(began).Seconds())
	for _, name := range append(names, "other") {
		must(checkRunningOn(l.B, name))
	}
}

// writePartlyUsedDisk creates a sparse disk with data after its first GiB. The start stays empty
// because the guest writes a log there.
func writePartlyUsedDisk(path string, size, used int64) (err error) {
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	random, block := rand.NewChaCha8([32]byte{}), make([]byte, 1<<20)
	for at := int64(0); at < used; at += int64(len(block)) {
		_, _ = random.Read(block)
		if _, err := file.WriteAt(block, 1<<30+at); err != nil {
			return err
		}
	}
	return file.Truncate(size)
}
