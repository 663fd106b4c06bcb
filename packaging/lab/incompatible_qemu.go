package lab

import (
	"os"
	"path/filepath"
	"strings"
)

// switchableQEMUScript wraps QEMU and moves the RNG device to another PCI address while a flag file
// exists. Such a QEMU starts, waits as a standby and boots, but cannot load device state saved by
// the default QEMU.
const switchableQEMUScript = `if [ -e "$0.another" ]; then
  for arg; do set -- "$@" "${arg/bus=pcie.0,addr=0x3,rng=rng0/bus=pcie.0,addr=0x6,rng=rng0}"; shift; done
fi
exec QEMU "$@"
`

// InstallIncompatibleQEMUWrapper installs a QEMU wrapper that SetIncompatibleQEMU can make unable to
// load the other host's device state.
func (h *Host) InstallIncompatibleQEMUWrapper() error {
	return h.InstallScript(filepath.Base(h.DefaultQEMUPath()), strings.Replace(switchableQEMUScript, "QEMU", h.DefaultQEMUPath(), 1))
}

// SetIncompatibleQEMU sets whether the host's QEMU is unable to load the other host's device state.
// It requires InstallIncompatibleQEMUWrapper, and takes effect when the next QEMU starts.
func (h *Host) SetIncompatibleQEMU(incompatible bool) error {
	flagFile := filepath.Join(h.binDir(), filepath.Base(h.DefaultQEMUPath())) + ".another"
	if incompatible {
		return os.WriteFile(flagFile, nil, 0o600)
	}
	return os.Remove(flagFile)
}
