package parse

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
)

const day = 24 * time.Hour

// Duration parses a duration such as 500ms, 30s, 5m, 12h, 7d or 1d12h. A number without a unit is
// seconds.
func Duration(text string) (time.Duration, error) {
	invalid := fmt.Errorf("%q is not a time such as 30s, 5m, 12h or 7d", text)
	text = strings.TrimSpace(text)
	if seconds, err := strconv.ParseFloat(text, 64); err == nil {
		return scaleDuration(seconds, time.Second, invalid)
	}
	days, rest, ok := strings.Cut(text, "d")
	if !ok {
		span, err := time.ParseDuration(text)
		if err != nil {
			return 0, invalid
		}
		return span, nil
	}
	count, err := strconv.ParseFloat(days, 64)
	if err != nil {
		return 0, invalid
	}
	span, err := scaleDuration(count, day, invalid)
	if err != nil || rest == "" {
		return span, err
	}
	more, err := time.ParseDuration(rest)
	if err != nil || more < 0 || span < 0 || span > math.MaxInt64-more {
		return 0, invalid
	}
	return span + more, nil
}

// scaleDuration multiplies count by unit. It returns the given error if the product is NaN or out of
// range.
func scaleDuration(count float64, unit time.Duration, invalid error) (time.Duration, error) {
	span := count * float64(unit)
	if math.IsNaN(span) || math.Abs(span) >= math.MaxInt64 {
		return 0, invalid
	}
	return time.Duration(math.Round(span)), nil
}

// Bool parses true, yes, on or y, and false, no, off or n.
func Bool(text string) (bool, error) {
	switch strings.ToLower(strings.TrimSpace(text)) {
	case "true", "yes", "on", "y":
		return true, nil
	case "false", "no", "off", "n":
		return false, nil
	}
	return false, fmt.Errorf("%q is not true or false", text)
}
