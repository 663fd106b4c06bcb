package vm

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestFindUEFI(t *testing.T) {
	dirs := []string{t.TempDir(), t.TempDir(), "/nowhere"}
	describe := func(dir, name, architecture, format, features string) {
		text := fmt.Sprintf(`{"interface-types": ["uefi"], "targets": [{"architecture": %q, "machines": ["pc-q35-*"]}], "features": [%s],
			"mapping": {"executable": {"filename": %q, "format": %q}, "nvram-template": {"filename": "v", "format": %[4]q}}}`,
			architecture, features, name, format)
		if err := os.WriteFile(filepath.Join(dir, name+".json"), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := findUEFI(dirs, true); err == nil || !strings.Contains(err.Error(), "ovmf") {
		t.Errorf("without firmware installed: %v", err)
	}
	describe(dirs[0], "10", "aarch64", "raw", "")
	describe(dirs[0], "20", "x86_64", "qcow2", "")
	describe(dirs[0], "30", "x86_64", "raw", `"requires-smm", "secure-boot"`)
	describe(dirs[0], "40", "x86_64", "raw", `"requires-smm", "secure-boot", "enrolled-keys"`)
	describe(dirs[0], "50", "x86_64", "raw", "")
	describe(dirs[1], "50", "", "", "")
	describe(dirs[0], "60", "x86_64", "raw", "")
	for secure, want := range map[bool]string{true: "40", false: "60"} {
		if got, err := findUEFI(dirs, secure); err != nil || got.Code != want {
			t.Errorf("secure %v: %+v, %v; want %s", secure, got, err, want)
		}
	}
}

func TestVariablesRoundTrip(t *testing.T) {
	for declared, want := range map[uint64]int{128 << 10: 128 << 10, 0: maxVariableStore, 1 << 63: maxVariableStore, 5: maxVariableStore} {
		flash := bytes.Repeat([]byte{0xff}, maxVariableStore)
		binary.LittleEndian.PutUint64(flash[0x20:], declared)
		joined := appendVariables([]byte("QEVM\x00"), flash)
		state, variables, err := splitVariables(joined)
		if err != nil || string(state) != "QEVM\x00" || !bytes.Equal(variables, flash[:want]) || len(joined) > flashPageSize {
			t.Errorf("a store with declared size %d: %q and %d bytes in %d, %v", declared, state, len(variables), len(joined), err)
		}
	}
}

func FuzzSplit(f *testing.F) {
	f.Add(appendVariables([]byte("QEVM\x00"), make([]byte, flashPageSize)))
	f.Add([]byte("\xff\xff\xff\xff" + variablesTrailer))
	f.Fuzz(func(t *testing.T, joined []byte) {
		if state, variables, err := splitVariables(joined); err == nil && (!bytes.HasPrefix(joined, state) || len(variables) > maxVariableStore) {
			t.Errorf("%d and %d bytes", len(state), len(variables))
		}
	})
}
