package records

import (
	"testing"
	"time"
)

// TestUpgradedPeerLearnsTheToken checks that a complete backup target supersedes the copy that an
// older agent stored without the new fields.
func TestUpgradedPeerLearnsTheToken(t *testing.T) {
	now := time.Unix(1, 0)
	whole := Backup{Changed: now, Place: &BackupPlace{Name: "cloud", SessionToken: "t"}}
	stripped := Backup{Changed: now, Place: &BackupPlace{Name: "cloud"}}
	later := Backup{Changed: now.Add(1), Place: stripped.Place}
	if !whole.NewerThan(stripped) || stripped.NewerThan(whole) || whole.NewerThan(whole) || whole.NewerThan(later) || !later.NewerThan(whole) {
		t.Error("the wrong version stands")
	}
}

func TestUpgradedPeerLearnsTheKeysOfOtherDisks(t *testing.T) {
	whole := Backup{Place: &BackupPlace{Name: "usb", Key: "monday", OtherKeys: "tuesday"}}
	stripped := Backup{Place: &BackupPlace{Name: "usb", Key: "monday"}}
	if !whole.NewerThan(stripped) || stripped.NewerThan(whole) {
		t.Error("the copy without the keys stands")
	}
}
