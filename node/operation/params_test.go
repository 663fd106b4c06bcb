package operation

import (
	"reflect"
	"testing"

	"vmctl/vm/specs"
)

// wantStoredAs checks that params, all of whose fields must be set, are written to and read from the fields of want.
func wantStoredAs[P StoredParams[P]](t *testing.T, params P, want Record) {
	t.Helper()
	value := reflect.ValueOf(params)
	for i := range value.NumField() {
		if value.Field(i).IsZero() {
			t.Errorf("the test does not set %T.%s", params, value.Type().Field(i).Name)
		}
	}

	if !Takes[P](want.Kind) {
		t.Errorf("%s does not take %T", want.Kind, params)
	}

	written := Record{Kind: want.Kind}.With(params)
	if !reflect.DeepEqual(written, want) {
		t.Errorf("%T is stored as %+v, want %+v", params, written, want)
	}

	read := As[P](want).Params
	if !reflect.DeepEqual(read, params) {
		t.Errorf("%s is read as %+v, want %+v", want.Kind, read, params)
	}
}

// TestParamsKeepTheirStoredFields pins where each parameter is stored, because released versions read and write the same records.
func TestParamsKeepTheirStoredFields(t *testing.T) {
	protection := &specs.Protection{Level: specs.ProtectRestart}
	pending := &specs.Pending{}
	memory := &SavedMemory{Key: "k"}

	wantStoredAs(t, NoParams{}, Record{Kind: Start})
	wantStoredAs(t, RebootParams{StopTimeout: 5}, Record{Kind: Reboot, StopTimeout: 5})
	wantStoredAs(t,
		ChangeParams{Hardware: []byte{1}, Protection: protection, Pending: pending, ChangesCD: true, Supersedes: Protect},
		Record{Kind: Change, Hardware: []byte{1}, Protection: protection, Pending: pending, ChangesCD: true, Supersedes: Protect})
	wantStoredAs(t, RenameParams{Name: "new", FormerName: "old"}, Record{Kind: Rename, Name: "new", FormerName: "old"})
	wantStoredAs(t, DiskFileParams{Disk: "d", File: "/f", DeletesFile: true}, Record{Kind: AddDisk, Disk: "d", File: "/f", DeletesFile: true})
	wantStoredAs(t, GrowDiskParams{Disk: "d", Size: 7}, Record{Kind: GrowDisk, Disk: "d", Size: 7})
	wantStoredAs(t, MoveDiskParams{Disk: "d", File: "/f"}, Record{Kind: MoveDisk, Disk: "d", File: "/f"})
	wantStoredAs(t, RestoreParams{Snapshot: "monday", Starts: true}, Record{Kind: Restore, Source: "monday", Starts: true})
	wantStoredAs(t,
		ProtectParams{Protection: protection, OnCrash: "c", Failback: "f"},
		Record{Kind: Protect, Protection: protection, OnCrash: "c", Failback: "f"})
	wantStoredAs(t, MoveParams{Destination: "b"}, Record{Kind: Migrate, Destination: "b"})
	wantStoredAs(t,
		MoveSiteParams{Site: "hq", Name: "n", StopTimeout: 5, Starts: true, Point: "p", Holder: "h", Generation: 2},
		Record{Kind: MoveSite, Source: "hq", Name: "n", StopTimeout: 5, Starts: true, Point: "p", Holder: "h", Generation: 2})
	wantStoredAs(t, RemoveParams{DiscardsEdits: true}, Record{Kind: Remove, Force: true})
	wantStoredAs(t,
		CreationParams{
			Name: "n", Guest: "u", FormerName: "old", Destination: "b", Starts: true, Force: true, Resume: memory,
			Target: "nas", Backup: "id", TemporarySnapshot: "s",
		},
		Record{
			Kind: Clone, Name: "n", Guest: "u", FormerName: "old", Destination: "b", Starts: true, Force: true, Resume: memory,
			Source: "nas", Backup: "id", TemporarySnapshot: "s",
		})
	wantStoredAs(t, ExportParams{Name: "n", TemporarySnapshot: "s"}, Record{Kind: Export, Name: "n", TemporarySnapshot: "s"})
	wantStoredAs(t, RekeyParams{Target: "nas", Repository: "r", KeyDigest: "k"}, Record{Kind: Rekey, Source: "nas", Repository: "r", KeyDigest: "k"})
	wantStoredAs(t, RecoveryTestParams{Guests: []string{"u"}}, Record{Kind: RecoveryTest, Guests: []string{"u"}})
}
