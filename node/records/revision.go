package records

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
)

// HardwareRevision changes with the guest's disks, NICs, rules, CDs, devices and pending changes. Viewers see it, so it
// covers nothing that is secret.
func (r Guest) HardwareRevision() string {
	s := r.Spec
	data, _ := json.Marshal([]any{ // cannot fail for these types
		s.Disks, r.DiskIDs, s.Attachments, s.NICs, s.AllowIn, s.AllowOut, s.CDROMs, s.Devices, r.Pending.Describe(s),
	})
	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:8])
}
