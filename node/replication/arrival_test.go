package replication

import (
	"testing"

	"vmctl/store/bubbletest"
)

// TestArrivalDoesNotBlockItsLink checks a guest that can continue only once its link is up, as one with UEFI.
func TestArrivalDoesNotBlockItsLink(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var s holdSlot
		linkUp := make(chan struct{})
		isRunning := false
		s.beginHold(&guestHold{isArrival: true, unlock: func() {}, resume: func() {
			<-linkUp
			isRunning = true
		}})

		if !s.endArrival() {
			t.Error("the link need not find the disks equal")
		}

		close(linkUp)
		s.OnDisksInSync()
		if !isRunning {
			t.Error("checkpoints may begin before the guest has continued")
		}
	})
}
