package vm

import "vmctl/vm/specs"

// capabilities returns what the local QEMU supports, as far as that is known.
func (h Host) capabilities() specs.QEMUCapabilities {
	o, _ := h.Capabilities.ProbeIfChanged() // a broken QEMU is reported when it is started
	return o
}
