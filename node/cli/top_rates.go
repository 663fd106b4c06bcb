package cli

import (
	"cmp"
	"slices"

	"vmctl/node/api"
)

// Screen is what hosts and guests take.
type Screen struct {
	api.Load
	silent bool // the other host
}

// orders are the words that guests can be sorted by, the first letter is the key.
var orders = map[string]func(a, b api.GuestLoad) int{
	"cpu":     func(a, b api.GuestLoad) int { return cmp.Compare(b.CPU, a.CPU) },
	"memory":  func(a, b api.GuestLoad) int { return cmp.Compare(b.Memory, a.Memory) },
	"disk":    func(a, b api.GuestLoad) int { return cmp.Compare(b.Read+b.Written, a.Read+a.Written) },
	"network": func(a, b api.GuestLoad) int { return cmp.Compare(b.Received+b.Sent, a.Received+a.Sent) },
	"vm":      func(api.GuestLoad, api.GuestLoad) int { return 0 },
}

func (s *Screen) sort(by string) {
	slices.SortFunc(s.Guests, func(a, b api.GuestLoad) int { return cmp.Or(orders[by](a, b), cmp.Compare(a.VM, b.VM)) })
}
