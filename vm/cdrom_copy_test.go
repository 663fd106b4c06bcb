package vm

import (
	"encoding/binary"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/vm/specs"
)

func writeTestISO(t *testing.T, kind string, sectors uint32) string {
	t.Helper()
	content := make([]byte, 20*isoSectorSize)
	copy(content[16*isoSectorSize:], kind)
	binary.LittleEndian.PutUint32(content[16*isoSectorSize+80:], sectors)
	path := filepath.Join(t.TempDir(), "my disc, 1.iso")
	if err := os.WriteFile(path, content, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestCheckISO(t *testing.T) {
	for path, want := range map[string]string{
		writeTestISO(t, "\x01CD001", 20): "", writeTestISO(t, "\x00BEA01", 0): "", writeTestISO(t, "\x01CD001", 300000): "is truncated",
		writeTestISO(t, "<html>", 0): "not a CD or DVD image", t.TempDir(): "not a file", "/nowhere.iso": "no such file",
	} {
		if _, err := checkISO(path); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %q", err, want)
		}
	}
}

func TestISOCopies(t *testing.T) {
	dir := t.TempDir()
	drives := []specs.Drive{{Image: writeTestISO(t, "\x01CD001", 20)}, {Image: writeTestISO(t, "\x01CD001", 20), Copy: "../kernel"}}
	drives = specs.Spec{CDROMs: drives}.WithDefaults(Host{}).CDROMs
	for _, d := range drives {
		if err := CopyISOTo(t.Context(), dir, d); err != nil || filepath.Dir(ISOPathIn(dir, d)) != dir {
			t.Fatalf("%+v is at %q: %v", d, ISOPathIn(dir, d), err)
		}
	}
	for _, name := range []string{"kernel", drives[0].Copy + ".123"} {
		if err := os.WriteFile(filepath.Join(dir, name), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	err := RemoveUnusedISOs(dir, drives[1:])
	if left, _ := os.ReadDir(dir); err != nil || len(left) != 2 || left[0].Name() != drives[1].Copy || left[1].Name() != "kernel" {
		t.Errorf("remaining files: %v: %v", left, err)
	}
}
