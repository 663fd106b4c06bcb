package vm

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/vm/specs"
)

const testUUID = "1b4e28ba-2fa1-11d2-883f-0016d3cca427"

func testHost() Host {
	return Host{Accel: specs.AccelTCG, CPUs: 4, Memory: 8 * specs.GiB, QEMU: "/usr/bin/qemu-system-x86_64",
		Firmware: "/usr/share/seabios/bios-256k.bin"}
}

func FuzzParseSpec(f *testing.F) {
	f.Add([]byte("name: a\ndisks: [{size: 1G}]\n"))
	f.Add([]byte("name: &x a\nuuid: *x\n---\n"))
	f.Add([]byte("protection: {interval_seconds: .nan}\nrestart: {backoff_seconds: -.inf}"))
	seeds, _ := filepath.Glob("specs/testdata/*.yaml")
	for _, seed := range seeds {
		data, err := os.ReadFile(seed)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(data)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		s, err := specs.ParseSpec(data)
		if err != nil {
			if !errors.Is(err, specs.ErrBadSpec) {
				t.Errorf("not an ErrBadSpec: %v", err)
			}
			return
		}
		s = s.WithDefaults(testHost())
		if s.Problems(testHost()) != nil {
			return
		}
		// An accepted spec must not put a NUL or a newline into any argument.
		for _, argument := range Cmdline(s, NewLayout("/s", "/r", "/m", s.UUID), testHost(), StartOptions{}) {
			if strings.ContainsRune(argument, 0) || strings.ContainsRune(argument, '\n') {
				t.Errorf("argument %q", argument)
			}
		}
	})
}
