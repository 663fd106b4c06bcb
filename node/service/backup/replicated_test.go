package backup

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// notingGate says the same about every guest, and notes whether a restored one has to ask.
type notingGate struct {
	guest.OpenGate
	isReplicated bool
	asks         bool
}

func (g *notingGate) IsReplicated(string) (isReplicated, isKnown bool) { return g.isReplicated, true }

func (g *notingGate) NoteRestored(_, _ string, wasReplicated bool) error {
	g.asks = g.asks || wasReplicated
	return nil
}

func TestMarkFollowsTheReplication(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	g := b.AddGuest("till")
	g.SetOwner("a", 1)
	found := b.backup("nas", b.snapshot("till", "first", snapshotstest.RandomBytes(1, 4096)))
	worker := &targetWorker{Runner: b.Runner, retries: map[string]retryState{}}

	for _, want := range []bool{true, false, true} {
		b.Gate = &notingGate{isReplicated: want}
		b.Must(worker.runOnce(t.Context(), found.target, time.Now()))
		_, err := found.store.Prune(t.Context())
		b.Must(err)

		got, err := found.store.Repository().IsReplicated(t.Context(), g.ID)
		if err != nil || got != want {
			t.Errorf("the mark is %v, want %v: %v", got, want, err)
		}
	}
}

func TestBackupFromBeforeTheReplicationAsks(t *testing.T) {
	spec := agenttest.Spec("till", specs.ProtectNone).WithDefaults(vm.Host{})
	for _, isMarked := range []bool{false, true} {
		n := agenttest.New(t)
		restorer := restorerWithBackup(n, snapshot.Record{Spec: spec})
		found, err := restorer.targets.selectBackup(t.Context(), "till", api.BackupRestoreOptions{})
		n.Must(err)
		n.Must(found.store.Repository().SetReplicated(t.Context(), spec.UUID, isMarked))

		work, err := restorer.RestoreBackup(t.Context(), "till", api.BackupRestoreOptions{}, func(update api.BackupProgress) {
			if len(update.Warnings) == 0 {
				t.Errorf("the user is not warned yet in the phase %q", update.Phase)
			}
		})
		n.Must(err)
		asks := n.Guests.StartGate().Confirm(t.Context(), spec.UUID) != nil
		if asks != isMarked || strings.Contains(strings.Join(work.Warnings, ""), "too old") {
			t.Errorf("marked: %v, asks: %v, warnings: %q", isMarked, asks, work.Warnings)
		}
		if !strings.Contains(strings.Join(work.Warnings, ""), "dr site add") {
			t.Errorf("nothing warns of a promoted copy: %q", work.Warnings)
		}
	}
}

func TestBackupThatCouldNotBeMarkedAsks(t *testing.T) {
	const v030, v040, current = ``, `,"sequence":1`, `,"sequence":2,"marks_replication":true`
	for name, c := range map[string]struct {
		writers              []string // the first one's backup is restored
		isOwn, isKnown, asks bool
	}{
		"before second sites": {writers: []string{v030}},
		"0.4.0":               {writers: []string{v040}, asks: true},
		"upgraded to 0.4.0":   {writers: []string{v030, v040}, asks: true},
		"upgraded from 0.4.0": {writers: []string{v040, current}},
		"own":                 {writers: []string{v040}, isOwn: true, isKnown: true},
		"own, but forgotten":  {writers: []string{v040}, isOwn: true, asks: true},
	} {
		t.Run(name, func(t *testing.T) {
			ctx := t.Context()
			b := newFixture(t)
			b.addDirectoryTarget("nas")
			nas, err := b.repos.store(ctx, b.target("nas"))
			b.Must(err)

			originID := "lost"
			if c.isOwn {
				originID, err = b.Local.LockOwnerID(ctx)
				b.Must(err)
			}
			for i, fields := range c.writers {
				snap := b.snapshot("till", fmt.Sprint("backup", i), []byte("data"))
				_, err := b.Local.Opened().CopyAsBackup(ctx, snap, nas, fmt.Sprintf(`{"origin":{"id":%q}%s}`, originID, fields), ignoreProgress)
				b.Must(err)
			}
			found, err := b.selectBackup(ctx, "till", api.BackupRestoreOptions{ID: "TILLBACKUP0"})
			b.Must(err)
			if c.isKnown {
				b.Must(b.catalog.updateStatus(found.VM, "nas", func(s *records.BackupStatus) { s.LastID = found.ID }))
			}

			gate := &notingGate{}
			b.Gate = gate
			_, err = b.gateIfReplicated(ctx, found)
			if err != nil || gate.asks != c.asks {
				t.Errorf("the guest asks: %v, want %v: %v", gate.asks, c.asks, err)
			}
		})
	}
}

func TestMarkIsWrittenAtOnceOrWarnedOf(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.addDirectoryTarget("usb")
	targets := b.Runner.targets
	usb, err := targets.repos.backend(t.Context(), b.target("usb"))
	b.Must(err)
	b.Must(os.Rename(usb.String(), usb.String()+".unplugged"))
	b.Must(os.WriteFile(usb.String(), nil, 0o600))

	warnings := targets.MarkReplicated(t.Context(), "till-uuid", "till")
	if len(warnings) != 1 || !strings.Contains(warnings[0], "target usb") {
		t.Errorf("the warnings are %q", warnings)
	}

	nas, err := targets.repos.get(t.Context(), b.target("nas"))
	b.Must(err)
	isMarked, err := nas.IsReplicated(t.Context(), "till-uuid")
	if err != nil || !isMarked {
		t.Errorf("the reachable target has no mark: %v", err)
	}
}
