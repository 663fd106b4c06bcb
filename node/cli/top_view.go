package cli

import (
	"cmp"
	"slices"

	"vmctl/node/api"
)

// loadView is the host and guest load that `vmctl top` displays.
type loadView struct {
	api.Load
	peerUnreachable bool // the peer did not respond
}

// guestSortOrders maps each --sort column to its comparison function. In the live display, the user
// selects a column by typing its first letter.
var guestSortOrders = map[string]func(a, b api.GuestLoad) int{
	"cpu":     func(a, b api.GuestLoad) int { return cmp.Compare(b.CPU, a.CPU) },
	"memory":  func(a, b api.GuestLoad) int { return cmp.Compare(b.Memory, a.Memory) },
	"disk":    func(a, b api.GuestLoad) int { return cmp.Compare(b.Read+b.Written, a.Read+a.Written) },
	"network": func(a, b api.GuestLoad) int { return cmp.Compare(b.Received+b.Sent, a.Received+a.Sent) },
	"vm":      func(api.GuestLoad, api.GuestLoad) int { return 0 },
}

func (s *loadView) sort(sortKey string) {
	slices.SortFunc(s.Guests, func(a, b api.GuestLoad) int { return cmp.Or(guestSortOrders[sortKey](a, b), cmp.Compare(a.VM, b.VM)) })
}
