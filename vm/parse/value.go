package parse

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
)

const day = 24 * time.Hour

// Duration reads a time such as 500ms, 30s, 5m, 12h, 7d or 1d12h. One without a unit is
// seconds.
func Duration(text string) (time.Duration, error) {
	wrong := fmt.Errorf("%q is not a time such as 30s, 5m, 12h or 7d", text)
	text = strings.TrimSpace(text)
	if seconds, err := strconv.ParseFloat(text, 64); err == nil {
		return scaled(seconds, time.Second, wrong)
	}
	days, rest, ok := strings.Cut(text, "d")
	if !ok {
		span, err := time.ParseDuration(text)
		if err != nil {
			return 0, wrong
		}
		return span, nil
	}
	count, err := strconv.ParseFloat(days, 64)
	if err != nil {
		return 0, wrong
	}
	span, err := scaled(count, day, wrong)
	if err != nil || rest == "" {
		return span, err
	}
	more, err := time.ParseDuration(rest)
	if err != nil || more < 0 || span < 0 || span > math.MaxInt64-more {
		return 0, wrong
	}
	return span + more, nil
}

// scaled is so many units; wrong: that is no time.
func scaled(count float64, unit time.Duration, wrong error) (time.Duration, error) {
	span := count * float64(unit)
	if math.IsNaN(span) || math.Abs(span) >= math.MaxInt64 {
		return 0, wrong
	}
	return time.Duration(math.Round(span)), nil
}

// Switch reads true, yes or on, and false, no or off.
func Switch(text string) (bool, error) {
	switch strings.ToLower(strings.TrimSpace(text)) {
	case "true", "yes", "on", "y":
		return true, nil
	case "false", "no", "off", "n":
		return false, nil
	}
	return false, fmt.Errorf("%q is not true or false", text)
}
