package rollout

import (
	"fmt"
	"strconv"
	"strings"
)

// ParseWaves reads a list such as 1,10%,100%. It returns how many of the sites are upgraded by the end of each wave.
func ParseWaves(text string, sites int) (totals []int, _ error) {
	total := 0
	for field := range strings.SplitSeq(text, ",") {
		number, isShare := strings.CutSuffix(strings.TrimSpace(field), "%")
		n, err := strconv.Atoi(number)
		if err != nil || n < 1 || isShare && n > 100 {
			return nil, fmt.Errorf("%.20q is neither a number of sites nor a percentage; use a list such as 1,10%%,100%%", field)
		}
		if isShare {
			n = (n*sites + 99) / 100
		}
		if n = min(n, sites); n > total {
			total, totals = n, append(totals, n)
		}
	}
	return totals, nil
}
