package snapshots

import (
	"encoding/json"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service/capacity"
	"vmctl/node/service/hardware"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/node/state/statetest"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/specs"
)

// TestRestoredSpec checks that a restore reverts the hardware but not the name or the management
// settings.
func TestRestoredSpec(t *testing.T) {
	then := specs.Spec{
		Name: "old", UUID: "u", CPUs: 1, Memory: specs.GiB, Disks: []specs.Disk{{Name: "disk0"}},
		Protection: specs.Protection{Level: specs.ProtectNone},
	}
	now := specs.Spec{
		Name: "new", UUID: "u", CPUs: 4, Memory: 2 * specs.GiB,
		Protection: specs.Protection{Level: specs.ProtectResume}, Restart: specs.Restart{Policy: specs.RestartAlways},
		Isolation: specs.OnLeaseExpiryKill, Recovery: specs.Recovery{Home: "a"}, Autostart: true, Standby: new(bool),
	}
	got := restoredSpec(now, then)
	if got.CPUs != 1 || got.Memory != specs.GiB || len(got.Disks) != 1 || got.UUID != "u" {
		t.Errorf("the hardware is %+v", got)
	}
	if got.Name != "new" || got.Protection != now.Protection || got.Restart != now.Restart || got.Isolation != specs.OnLeaseExpiryKill ||
		got.Recovery.Home != "a" || !got.Autostart || got.Standby == nil {
		t.Errorf("the restore changed the management settings: %+v", got)
	}
}

// TestConvertedUserFileStaysUserOwned checks that a converted path= file is not recorded as a
// relocated disk, which would be deleted with the guest.
func TestConvertedUserFileStaysUserOwned(t *testing.T) {
	d := specs.Disk{Name: "data", Path: filepath.Join(t.TempDir(), "data.img"), Format: specs.FormatQcow2}
	on := statetest.NewGuest(t, "a")
	on.SetDisks(d)
	d.Format = specs.FormatRaw // the format when the snapshot was taken
	var snap snapshot.Snapshot
	snap.Spec.Disks, snap.Disks = []specs.Disk{d}, slices.Grow(snap.Disks, 1)[:1]
	snap.Disks[0].Name = d.Name
	to, err := planDisks(&guest.Guest{Guest: on.Guest}, snap, snap.Spec, nil, differences{})
	if err != nil {
		t.Fatal(err)
	}
	var after records.LocalState
	to.plan.SwitchToRestoredDisks(&after)
	if f, ok := after.UserSuppliedDiskFile(d.Name); !ok || f.Format != specs.FormatQcow2 || len(after.Relocated) > 0 {
		t.Errorf("the user's files are %v, the relocated files are %v", after.UserFiles, after.Relocated)
	}
}

// TestCrashAfterRestore checks that a rollback does not return to a state that a restore has
// discarded.
func TestCrashAfterRestore(t *testing.T) {
	h := snapshotstest.NewPairedHost(t)
	restorer := NewRestorer(newService(h), nil, nil, nil, nil, nil)
	_, err := h.Local.Open(t.Context())
	h.Must(err)
	r, err := repository.Open(t.Context(), h.Local.Backend(), repository.Options{})
	h.Must(err)
	var before []string
	for i, name := range []string{"good", "before-restore-of-mine", "before-restore-20261224-103015", "before-restore-20261224-103015-2"} {
		w, err := r.BeginSnapshot(t.Context(), nil)
		h.Must(err)
		record, err := json.Marshal(snapshot.Record{ID: name, VM: "web", Name: name, Memory: true, Before: before})
		h.Must(err)
		_, err = w.Commit(t.Context(), repository.SnapshotDescription{Time: time.Unix(int64(i), 0), More: map[string]string{"record": string(record)}})
		h.Must(err)
		before = append([]string{name}, before...)
	}
	for want, ancestors := range map[string][]string{"good": {"good"}, "before-restore-of-mine": nil} {
		if id, err := restorer.rollbackSnapshot(t.Context(), "web", ancestors, time.Time{}); err != nil || id != want {
			t.Errorf("a guest with ancestors %v rolls back to %s: %v", ancestors, id, err)
		}
	}
}

func TestCrashRollsBackToTheNewestSnapshotWhateverItsDate(t *testing.T) {
	h := snapshotstest.NewPairedHost(t)
	older := h.Snapshot("web", "older", []byte{1}, func(r *snapshot.Record) { r.Memory, r.Time = true, time.Now().AddDate(8, 0, 0) })
	newer := h.Snapshot("web", "newer", []byte{2}, func(r *snapshot.Record) { r.Memory, r.Before = true, older.SelfAndAncestorIDs() })
	id, err := NewRestorer(newService(h), nil, nil, nil, nil, nil).rollbackSnapshot(t.Context(), newer.VM, newer.SelfAndAncestorIDs(), time.Time{})
	if id != newer.ID || err != nil {
		t.Errorf("the guest rolls back to %s: %v", id, err)
	}
}

func TestOperatorCannotRestoreOtherHardware(t *testing.T) {
	h := snapshotstest.NewHost(t)
	g := h.AddGuest("web")
	h.Snapshot("web", "large", []byte{1}, func(r *snapshot.Record) {
		r.VM, r.Spec.CPUs = g.ID, 8
		r.Spec.Disks = []specs.Disk{{Name: "disk0"}}
	})
	restorer := NewRestorer(newService(h), nil, new(hardware.Service), capacity.New(h.Base, nil, "", 0, nil), nil, nil)
	_, err := restorer.RestoreSnapshot(api.WithCaller(t.Context(), api.Caller{Role: api.Operate}), "web", "large", api.RestoreOptions{}, nil)
	if err == nil || api.AsError(err).Code != api.Forbidden {
		t.Errorf("got %v", err)
	}
}

// An unattended rollback has an operator's role.
func TestOperatorCannotDisplaceADisk(t *testing.T) {
	h := snapshotstest.NewHost(t)
	g := h.AddGuest("web")
	spec := g.Spec()
	spec.Disks = []specs.Disk{{Name: "disk0"}}
	h.Must(g.UpdateRecord(func(r *records.Guest) { r.Spec, r.DiskIDs = spec, map[string]string{"disk0": "later"} }))
	h.Snapshot("web", "first", []byte{1}, func(r *snapshot.Record) { r.VM, r.Spec = g.ID, spec })

	restorer := NewRestorer(newService(h), nil, new(hardware.Service), capacity.New(h.Base, nil, "", 0, nil), nil, nil)
	_, err := restorer.RestoreSnapshot(api.WithCaller(t.Context(), api.Caller{Role: api.Operate}), "web", "first", api.RestoreOptions{}, nil)
	if err == nil || api.AsError(err).Code != api.Forbidden {
		t.Errorf("got %v", err)
	}
}
