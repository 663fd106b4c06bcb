package disk

import (
	"os"
	"strings"
)

// CrypttabEntry is a line of crypttab(5).
type CrypttabEntry struct {
	Name, KeyFile string
	Options       []string
}

// ReadCrypttab returns the entries of /etc/crypttab, which most hosts lack.
func ReadCrypttab() []CrypttabEntry {
	text, _ := os.ReadFile("/etc/crypttab")
	return ParseCrypttab(string(text))
}

// ParseCrypttab returns the entries in the text of a crypttab.
func ParseCrypttab(text string) (entries []CrypttabEntry) {
	for line := range strings.Lines(text) {
		if fields := strings.Fields(line); len(fields) > 0 && !strings.HasPrefix(fields[0], "#") {
			fields = append(fields, "", "", "")
			entries = append(entries, CrypttabEntry{Name: fields[0], KeyFile: fields[2], Options: strings.Split(fields[3], ",")})
		}
	}
	return entries
}
