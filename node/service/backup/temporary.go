package backup

import "vmctl/vm/specs"

// IsTemporary reports whether a guest exists only for a test of a restore, of a second site or of the hosts.
func IsTemporary(spec specs.Spec) bool {
	return isTestGuest(spec) || spec.IsSelftestGuest() || spec.IsRecoveryTestGuest()
}
