package backup

import "strings"

// normalizeKey recovers a generated key, in the form that `backup target add` prints, from text that
// a person saved. It tolerates retyping from paper, a leading "key" label, and whitespace or byte
// order marks added by an editor. It returns "" if text is not such a key.
func normalizeKey(text string) string {
	text = strings.Map(func(r rune) rune {
		switch {
		case r >= 'A' && r <= 'Z', r >= '2' && r <= '7':
			return r
		case r == '0': // keys never contain 0 or 8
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
