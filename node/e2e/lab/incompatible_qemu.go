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

// InstallSwitchableQEMU installs a QEMU wrapper that SetIncompatibleQEMU can make unable to load
// the other host's device state.
func (h *Host) InstallSwitchableQEMU() error {
	return h.Install(filepath.Base(h.DefaultQEMU()), strings.Replace(switchableQEMUScript, "QEMU", h.DefaultQEMU(), 1))
}

// SetIncompatibleQEMU sets whether the host's QEMU is unable to load the other host's device state.
// It requires InstallSwitchableQEMU, and takes effect when the next QEMU starts.
func (h *Host) SetIncompatibleQEMU(on bool) error {
	flagFile := filepath.Join(h.binDir(), filepath.Base(h.DefaultQEMU())) + ".another"
	if on {
		return os.WriteFile(flagFile, nil, 0o600)
	}
	return os.Remove(flagFile)
}
