package vm

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/store/needtest"
	"vmctl/vm/host"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// withForcedPPI returns a host whose QEMU lacks the option ppi, as 11.1 does. Its malloc returns memory that is full of ones.
func withForcedPPI(t *testing.T, h Host) Host {
	t.Helper()
	const script = `#!/bin/sh
case "$*" in
*tpm-tis,help) QEMU "$@" | grep -v ' ppi='; exit;;
*,ppi=*) echo "Property 'tpm-tis.ppi' not found" >&2; exit 1;;
esac
MALLOC_PERTURB_=254 exec QEMU "$@"
`
	program := filepath.Join(shortDir(t), "qemu")
	must(t, os.WriteFile(program, []byte(strings.ReplaceAll(script, "QEMU", h.QEMU)), 0o755))
	h.QEMU = program
	h.Capabilities = host.NewQEMUProber(program, specs.ProbedDrivers)
	return h
}

// openPPI returns the memory of a machine's QEMU and the address of the PPI in it.
func openPPI(t *testing.T, m *Machine) (*os.File, int64) {
	t.Helper()
	address, err := qmp.HostAddressInRegion(t.Context(), m.monitor, ppiAddress, ppiBlock)
	must(t, err)
	memory, err := os.OpenFile(fmt.Sprintf("/proc/%d/mem", m.guard.QEMUPID()), os.O_RDWR, 0)
	must(t, err)
	t.Cleanup(func() { memory.Close() })
	return memory, address
}

func TestTPMGuestResumesWithAndWithoutPPI(t *testing.T) {
	needtest.Programs(t, "swtpm")
	p := realPlatform(t)
	r := testRequest(t, func(s *specs.Spec) { s.TPM = new(true) })
	installed, forced := r.Host, withForcedPPI(t, r.Host)

	r.Host = forced
	m := mustStart(t, p, r)
	awaitCount(t, r.Layout, 2)

	resumeOn := func(h Host) {
		t.Helper()
		must(t, m.monitor.Execute(t.Context(), "stop", nil, nil))
		state, err := m.SaveDevices(t.Context())
		must(t, err)
		must(t, m.Kill(t.Context()))
		saved, err := os.ReadFile(r.Layout.RAMPath())
		must(t, err)

		r.Host = h
		r.Options = StartOptions{Incoming: true}
		m = mustStart(t, p, r)
		must(t, m.LoadDeviceState(t.Context(), state, r.Layout.RAMPath()))
		loaded, err := os.ReadFile(r.Layout.RAMPath())
		must(t, err)
		if !bytes.Equal(loaded, saved) {
			t.Fatal("the new QEMU has changed the guest's memory")
		}

		reached := lastCount(t, r.Layout)
		must(t, m.monitor.Execute(t.Context(), "cont", nil, nil))
		awaitCount(t, r.Layout, reached+2)
	}

	const atRequest, clearTPM = 0x109, "\x05\x00\x00\x00"
	memory, address := openPPI(t, m)
	_, err := memory.WriteAt([]byte(clearTPM), address+atRequest)
	must(t, err)

	resumeOn(forced)
	memory, address = openPPI(t, m)
	request := make([]byte, len(clearTPM))
	_, err = memory.ReadAt(request, address+atRequest)
	must(t, err)
	if string(request) != clearTPM {
		t.Errorf("the guest's request to its firmware has become %x", request)
	}

	resumeOn(installed)
	resumeOn(forced)
}

func TestCompatCheckOfTPMWithAndWithoutPPI(t *testing.T) {
	needtest.Programs(t, "swtpm")
	installed := newCompatEnv(t)
	forced := installed
	forced.Host = withForcedPPI(t, installed.Host)
	hardware := specs.HardwareOnlySpec(specs.Spec{Memory: 32 * specs.MiB, TPM: new(true)}.WithDefaults(installed.Host))

	state, err := SaveCrossHostCompatState(t.Context(), installed, hardware)
	must(t, err)
	must(t, LoadCrossHostCompatState(t.Context(), forced, hardware, state))
}
