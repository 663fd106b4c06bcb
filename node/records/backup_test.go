package records

import (
	"testing"
	"time"
)

// TestUpgradedPeerLearnsTheToken checks that a complete backup target supersedes the copy that an
// older agent stored without the new fields.
func TestUpgradedPeerLearnsTheToken(t *testing.T) {
	now := time.Unix(1, 0)
	complete := BackupCatalogEntry{Changed: now, Target: &BackupTarget{Name: "cloud", SessionToken: "t"}}
	stripped := BackupCatalogEntry{Changed: now, Target: &BackupTarget{Name: "cloud"}}
	later := BackupCatalogEntry{Changed: now.Add(1), Target: stripped.Target}
	if !complete.NewerThan(stripped) || stripped.NewerThan(complete) || complete.NewerThan(complete) ||
		complete.NewerThan(later) || !later.NewerThan(complete) {
		t.Error("the wrong version wins")
	}
}

func TestUpgradedPeerLearnsTheKeysOfOtherDisks(t *testing.T) {
	complete := BackupCatalogEntry{Target: &BackupTarget{Name: "usb", Key: "monday", OtherKeys: "tuesday"}}
	stripped := BackupCatalogEntry{Target: &BackupTarget{Name: "usb", Key: "monday"}}
	if !complete.NewerThan(stripped) || stripped.NewerThan(complete) {
		t.Error("the copy without the keys wins")
	}
}
