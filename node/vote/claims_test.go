package vote

import (
	"fmt"
	"net"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/lease"
	"vmctl/store/bubbletest"
)

func TestClaimsArriveAsOneEvent(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		near, far := net.Pipe()
		// Unlike a socket, a pipe refuses a deadline once its other end is closed, so the sender leaves it open.
		defer near.Close()

		node := &link{stream: near, budget: new(bufferBudget)}
		witness := &link{stream: far, budget: new(bufferBudget), limits: &Limits{Elements: 100}, decoder: lease.NewDecoder("b")}
		go func() {
			for i := range 30 {
				_ = node.send(ha.OwnershipClaim{From: "b", Guest: ha.GuestID(fmt.Sprint("g", i))})
			}
			<-time.After(time.Second)
			_ = node.send(ha.OwnershipClaim{From: "b", Guest: "late"})
			_ = node.send(ha.FailoverPreVote{From: "b", Guest: "other"})
		}()

		for _, want := range []int{30, 1} {
			burst, err := witness.receiveBurst()
			if err != nil {
				t.Fatal(err)
			}
			if _, count := nextEvent(burst); count != want {
				t.Errorf("the event has %d claims, want %d", count, want)
			}
		}
	})
}
