package vm

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func tpmRecordOf(t *testing.T, state string) []byte {
	t.Helper()
	record, err := encodeTPMRecord([]byte(state))
	if err != nil {
		t.Fatal(err)
	}
	return record
}

func tpmDiskOf(first, second []byte) []byte {
	content := make([]byte, tpmDiskSize)
	copy(content, first)
	copy(content[tpmRecordOffsets[1]:], second)
	return content
}

func TestTPMPowerCutAtEveryByte(t *testing.T) {
	next := tpmRecordOf(t, "the next state")
	for was, record := range map[string][]byte{"": nil, "old": tpmRecordOf(t, "old")} {
		content := tpmDiskOf(record, record)
		for n, at := range tpmRecordOffsets {
			for i := range next {
				content[at+i] = next[i]
				want := was
				if n > 0 || i == len(next)-1 {
					want = "the next state"
				}
				if _, state, err := newestTPMRecord(content); err != nil || string(state) != want {
					t.Fatalf("byte %d of copy %d: %q, %v; want %q", i, n, state, err, want)
				}
			}
		}
	}
}

func TestTPMPrepareBoot(t *testing.T) {
	ours, theirs := tpmRecordOf(t, "stored here"), tpmRecordOf(t, "stored elsewhere")
	for _, test := range []struct {
		disk []byte
		want string
		err  error
	}{
		{tpmDiskOf(ours, ours), "its last moment", nil},
		{tpmDiskOf(theirs, theirs), "stored elsewhere", nil},
		{tpmDiskOf(nil, nil), "", nil},
		{tpmDiskOf(ours[1:], ours[1:]), "its last moment", errTPMDiskDamaged},
	} {
		d := TPMDir(filepath.Join(t.TempDir(), "tpm"))
		if err := errors.Join(os.Mkdir(string(d), 0o700), os.WriteFile(d.storedPath(), ours, 0o600), os.WriteFile(d.statePath(), []byte("its last moment"), 0o600)); err != nil {
			t.Fatal(err)
		}
		err := d.PrepareBoot(test.disk)
		if got, _ := os.ReadFile(d.statePath()); string(got) != test.want || !errors.Is(err, test.err) {
			t.Errorf("%q, %v; want %q, %v", got, err, test.want, test.err)
		}
	}
}

// silentMonitor acknowledges every command, like a QEMU that does not report failed writes.
type silentMonitor struct{}

func (silentMonitor) Execute(context.Context, string, any, any) error { return nil }

func TestTPMStoreVerifiesWrites(t *testing.T) {
	d, record := TPMDir(t.TempDir()), tpmRecordOf(t, "new")
	if err := os.WriteFile(d.statePath(), []byte("new"), 0o600); err != nil {
		t.Fatal(err)
	}
	for written, content := range [][]byte{tpmDiskOf(nil, nil), tpmDiskOf(record, nil), tpmDiskOf(record, record)} {
		err := d.SaveToTPMDisk(t.Context(), silentMonitor{}, 0, func() ([]byte, error) { return content, nil })
		if incomplete := written < len(tpmRecordOffsets); (err != nil) != incomplete || d.HasUnsavedChanges() != incomplete {
			t.Errorf("%d copies were written: %v, unsaved changes: %v", written, err, d.HasUnsavedChanges())
		}
	}
}
