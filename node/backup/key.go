package backup

import "strings"

// normalizeKey repairs an encryption key that vmctl generated and a person saved or retyped from
// paper. It tolerates lower case, a leading "key" label, whitespace and byte order marks. It
// returns the key as `backup target add` printed it, or "" if text is not such a key.
func normalizeKey(text string) string {
	text = strings.Map(func(r rune) rune {
		switch {
		case r >= 'A' && r <= 'Z', r >= '2' && r <= '7':
			return r
		case r == '0': // keys are base32, so 0 and 8 are misreadings of O and B
			return 'O'
		case r == '8':
			return 'B'
		}
		return -1
	}, strings.ToUpper(text))
	const length, group = 26, 5
	if len(text) == length+len("KEY") {
		text = strings.TrimPrefix(text, "KEY")
	}
	if len(text) != length {
		return ""
	}
	var groups []string
	for ; len(text) > group; text = text[group:] {
		groups = append(groups, text[:group])
	}
	return strings.Join(append(groups, text), "-")
}
