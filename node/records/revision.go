package records

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
)

// SettingsRevision changes with each of the guest's settings, pending or applied, and with a disk that replaces its namesake.
// Viewers see it, so it covers nothing that is secret.
func (r Guest) SettingsRevision() string {
	protect, _ := r.PendingProtection()
	data, _ := json.Marshal([]any{ // cannot fail for these types
		r.OwnSpec().WithoutSecrets(), r.DiskIDs, r.Pending.Describe(r.Spec), protect.Protection,
	})
	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:8])
}
