package samples

import "fmt"

// LinkName returns how a report names a link that is limited to this many Mbit/s, or not at all for 0.
func LinkName(mbit int) string {
	if mbit == 0 {
		return "loopback"
	}
	return fmt.Sprintf("%g Gbit/s", float64(mbit)/1000)
}
