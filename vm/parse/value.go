package parse

import (
	"errors"
	"fmt"
	"math"
	"math/big"
	"regexp"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v4"
)

var decimal = regexp.MustCompile(`^[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d\d?\d?)?$`)

// Number parses a finite decimal number. A leading zero does not make it octal.
func Number(text string) (float64, error) {
	text = strings.TrimSpace(text)
	n, err := strconv.ParseFloat(text, 64)
	if err != nil || !decimal.MatchString(text) {
		return 0, fmt.Errorf("%.40q is not a decimal number, such as 2 or 0.5", text)
	}
	return n, nil
}

// Integer parses a whole decimal number. It accepts 2.0, as some programs write it in JSON.
func Integer(text string) (int64, error) {
	if text = strings.TrimSpace(text); len(text) <= 64 && decimal.MatchString(text) {
		if n, ok := new(big.Rat).SetString(text); ok && n.IsInt() && n.Num().IsInt64() {
			return n.Num().Int64(), nil
		} else if ok && n.IsInt() {
			return 0, fmt.Errorf("%.40q is too large", text)
		}
	}
	return 0, fmt.Errorf("%.40q is not a whole number in decimal digits", text)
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

// Size is a number of bytes, written as "512M" or "1.5GiB".
//
// Units are powers of 1024, with or without "i" or "iB". "MB" and the like are rejected because many
// people read them as powers of 1000. A number without a unit is bytes. The text form is exact, so
// it survives a round trip.
type Size int64

// Units of Size.
const (
	KiB Size = 1 << 10
	MiB Size = 1 << 20
	GiB Size = 1 << 30
	TiB Size = 1 << 40
	PiB Size = 1 << 50
)

var units = []struct {
	letter string
	size   Size
}{{"P", PiB}, {"T", TiB}, {"G", GiB}, {"M", MiB}, {"K", KiB}}

// ByteSize parses a size such as "512M", "1GiB", "1.5G" or "1048576".
func ByteSize(text string) (Size, error) {
	text = Trim(text)
	digits := strings.TrimRight(text, "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz ")
	unit, err := parseUnit(strings.TrimSpace(text[len(digits):]))
	if err != nil {
		return 0, fmt.Errorf("size %q: %w", text, err)
	}
	if digits == "" || len(digits) > 24 || strings.Trim(digits, "0123456789.") != "" {
		return 0, fmt.Errorf("size %q is not a number with a unit such as 512M or 1GiB", text)
	}
	value, ok := new(big.Rat).SetString(digits)
	if !ok {
		return 0, fmt.Errorf("size %q is not a number with a unit such as 512M or 1GiB", text)
	}
	value.Mul(value, new(big.Rat).SetInt64(int64(unit)))
	if !value.IsInt() {
		return 0, fmt.Errorf("size %q is not a whole number of bytes", text)
	}
	if !value.Num().IsInt64() {
		return 0, fmt.Errorf("size %q is too large", text)
	}
	return Size(value.Num().Int64()), nil
}

func parseUnit(unit string) (Size, error) {
	upper := strings.ToUpper(unit)
	if upper == "" || upper == "B" {
		return 1, nil
	}
	for _, u := range units {
		switch upper {
		case u.letter, u.letter + "I", u.letter + "IB":
			return u.size, nil
		case u.letter + "B":
			return 0, fmt.Errorf("unit %s is ambiguous, write %s or %siB", unit, u.letter, u.letter)
		}
	}
	return 0, fmt.Errorf("unknown unit %q, use K, M, G or T", unit)
}

// String formats the size in the largest unit that divides it, so the result is exact.
func (s Size) String() string {
	for _, u := range units {
		if s != 0 && s%u.size == 0 {
			return strconv.FormatInt(int64(s/u.size), 10) + u.letter + "iB"
		}
	}
	return strconv.FormatInt(int64(s), 10)
}

// QEMUString formats the size for QEMU, which accepts K, M and G but not MiB.
func (s Size) QEMUString() string {
	return strings.TrimSuffix(s.String(), "iB")
}

// MarshalText implements encoding.TextMarshaler.
func (s Size) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (s *Size) UnmarshalText(text []byte) error {
	size, err := ByteSize(string(text))
	if err != nil {
		return err
	}
	*s = size
	return nil
}

// UnmarshalJSON accepts a string with a unit, or a number of bytes.
func (s *Size) UnmarshalJSON(data []byte) error {
	text := string(data)
	if text == "null" {
		return nil
	}
	if strings.HasPrefix(text, `"`) {
		unquoted, err := strconv.Unquote(text)
		if err != nil {
			return fmt.Errorf("size %s is not a string", text)
		}
		text = unquoted
	}
	return s.UnmarshalText([]byte(text))
}

// UnmarshalYAML parses a size. The decoder adds the line to an error and continues, so all mistakes in a file are shown at once.
func (s *Size) UnmarshalYAML(node *yaml.Node) error {
	if node.Kind != yaml.ScalarNode {
		return errors.New("a size such as 512M is expected here")
	}
	return s.UnmarshalText([]byte(node.Value))
}

// Add returns the sum of two sizes, saturating instead of overflowing.
func (s Size) Add(other Size) Size {
	if other > 0 && s > math.MaxInt64-other {
		return math.MaxInt64
	}
	return s + other
}
