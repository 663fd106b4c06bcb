package backup

import "strings"

// typedKey finds a key as `backup place add` shows it in what a person has kept of it: typed from
// paper, copied with the word before it, or saved by an editor that adds blanks or marks. Empty:
// there is none.
func typedKey(text string) string {
	text = strings.Map(func(r rune) rune {
		switch {
		case r >= 'A' && r <= 'Z', r >= '2' && r <= '7':
			return r
		case r == '0': // neither it nor 8 is in any key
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
