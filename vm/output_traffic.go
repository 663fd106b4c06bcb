package vm

import (
	"fmt"
	"strings"
)

// parseTapTraffic returns the bytes sent and received by the guest behind tap, given the content of
// /proc/net/dev. What the guest sends, the tap counts as received.
func parseTapTraffic(table, tap string) (sent, received int64, found bool) {
	for line := range strings.Lines(table) {
		rest, ok := strings.CutPrefix(strings.TrimSpace(line), tap+":")
		if counts := strings.Fields(rest); ok && len(counts) > 8 {
			_, err := fmt.Sscan(counts[0]+" "+counts[8], &sent, &received)
			return sent, received, err == nil
		}
	}
	return 0, 0, false
}
