package vm

import (
	"fmt"
	"strings"
)

// Traffic finds in the text of /proc/net/dev how many bytes the guest behind a tap has sent and
// received. What it sends, the tap receives.
func Traffic(table, tap string) (sent, received int64, found bool) {
	for line := range strings.Lines(table) {
		rest, ok := strings.CutPrefix(strings.TrimSpace(line), tap+":")
		if counts := strings.Fields(rest); ok && len(counts) > 8 {
			_, err := fmt.Sscan(counts[0]+" "+counts[8], &sent, &received)
			return sent, received, err == nil
		}
	}
	return 0, 0, false
}
