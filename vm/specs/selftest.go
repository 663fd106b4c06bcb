package specs

import (
	"crypto/sha256"
	"strings"

	"github.com/google/uuid"
)

const selftestPrefix = "selftest-"

// NewSelftestUUID returns the UUID of a guest that vmctl may remove. It ends in a checksum, so neither a user's guest nor a
// clone can be taken for such a guest.
func NewSelftestUUID() string { return withSelftestChecksum(uuid.New()).String() }

// SelftestGuestName returns the name that belongs to such a UUID.
func SelftestGuestName(id string) string { return selftestPrefix + id[:8] }

// IsSelftestGuest reports whether the guest is the temporary one of a self-test.
func (s Spec) IsSelftestGuest() bool {
	id, err := uuid.Parse(s.UUID)
	return err == nil && s.Name == SelftestGuestName(s.UUID) && id == withSelftestChecksum(id)
}

func withSelftestChecksum(id uuid.UUID) uuid.UUID {
	sum := sha256.Sum256(append([]byte(selftestPrefix), id[:10]...))
	copy(id[10:], sum[:])
	return id
}

// The guests of `vmctl dr test` have both this prefix and this label, whose value is the site.
const (
	RecoveryTestPrefix = "dr-test-"
	RecoveryTestLabel  = "dr-test"
)

// IsRecoveryTestGuest reports whether `vmctl dr test` has created the guest.
func (s Spec) IsRecoveryTestGuest() bool {
	return strings.HasPrefix(s.Name, RecoveryTestPrefix) && s.Labels[RecoveryTestLabel] != ""
}
