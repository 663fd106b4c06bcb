package parse

import (
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"
)

// missingSpace matches a key whose colon is not followed by an ASCII space. Phone keyboards often
// insert a non-breaking space.
var missingSpace = regexp.MustCompile(`^ *(?:- +)?([\w-]+):([^ /\r]+)`)

// yamlErrorHints rewrites messages of the YAML parser into advice.
var yamlErrorHints = strings.NewReplacer(
	"mapping values are not allowed in this context", "indent keys of the same level equally, and quote a value that contains a colon followed by a space",
)

// syntaxHint describes the first common mistake in a file that is not valid YAML, or returns "" if
// it finds none.
func syntaxHint(data []byte) string {
	for i, line := range strings.Split(string(data), "\n") {
		if !utf8.ValidString(line) {
			return fmt.Sprintf("line %d: %q is not UTF-8: save the file in that encoding", i+1, strings.TrimSpace(line))
		}
		if content := strings.TrimLeft(line, " "); strings.HasPrefix(content, "\t") && strings.TrimSpace(content) != "" {
			return fmt.Sprintf("line %d: a tab is used for indentation: use spaces instead", i+1)
		}
		if m := missingSpace.FindStringSubmatch(line); m != nil {
			return fmt.Sprintf("line %d: put an ordinary space after the colon: `%s: %s`", i+1, m[1], strings.Trim(m[2], "\u00a0\u202f\u2009"))
		}
	}
	return ""
}
