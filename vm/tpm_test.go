package vm

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func recordOf(t *testing.T, state string) []byte {
	t.Helper()
	record, err := encode([]byte(state))
	if err != nil {
		t.Fatal(err)
	}
	return record
}

func diskOf(first, second []byte) []byte {
	content := make([]byte, DiskSize)
	copy(content, first)
	copy(content[copies[1]:], second)
	return content
}

func TestPowerCutAtEveryByte(t *testing.T) {
	next := recordOf(t, "the next state")
	for was, record := range map[string][]byte{"": nil, "old": recordOf(t, "old")} {
		content := diskOf(record, record)
		for n, at := range copies {
			for i := range next {
				content[at+i] = next[i]
				want := was
				if n > 0 || i == len(next)-1 {
					want = "the next state"
				}
				if _, state, err := choose(content); err != nil || string(state) != want {
					t.Fatalf("byte %d of copy %d: %q, %v; want %q", i, n, state, err, want)
				}
			}
		}
	}
}

func TestBoot(t *testing.T) {
	ours, theirs := recordOf(t, "stored here"), recordOf(t, "stored elsewhere")
	for _, test := range []struct {
		disk []byte
		want string
		err  error
	}{
		{diskOf(ours, ours), "its last moment", nil},
		{diskOf(theirs, theirs), "stored elsewhere", nil},
		{diskOf(nil, nil), "", nil},
		{diskOf(ours[1:], ours[1:]), "its last moment", errDamaged},
	} {
		d := Dir(filepath.Join(t.TempDir(), "tpm"))
		if err := errors.Join(os.Mkdir(string(d), 0o700), os.WriteFile(d.stored(), ours, 0o600), os.WriteFile(d.state(), []byte("its last moment"), 0o600)); err != nil {
			t.Fatal(err)
		}
		err := d.Boot(test.disk)
		if got, _ := os.ReadFile(d.state()); string(got) != test.want || !errors.Is(err, test.err) {
			t.Errorf("%q, %v; want %q, %v", got, err, test.want, test.err)
		}
	}
}

// silentMonitor acknowledges every command, like a QEMU that does not report failed writes.
type silent struct{}

func (silent) Execute(context.Context, string, any, any) error { return nil }

func TestStoredIsWhatTheDiskHas(t *testing.T) {
	d, record := Dir(t.TempDir()), recordOf(t, "new")
	if err := os.WriteFile(d.state(), []byte("new"), 0o600); err != nil {
		t.Fatal(err)
	}
	for written, content := range [][]byte{diskOf(nil, nil), diskOf(record, nil), diskOf(record, record)} {
		err := d.Store(t.Context(), silent{}, 0, func() ([]byte, error) { return content, nil })
		if lacks := written < len(copies); (err != nil) != lacks || d.Changed() != lacks {
			t.Errorf("%d copies were written: %v, still to be stored: %v", written, err, d.Changed())
		}
	}
}
