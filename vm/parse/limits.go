package parse

import (
	"fmt"
	"regexp"
	"strings"
	"unicode"

	"go.yaml.in/yaml/v4"

	"vmctl/vm/redact"
)

// Limits of a document. The YAML library needs a few hundred bytes per value, compares every key of
// a mapping with every other key, and copies the target of each alias. Within these limits its time
// and memory are linear in the size of the input.
const (
	maxIndicators = 20_000            // characters that can begin a value or a comment
	maxDepth      = 32                // levels of nesting
	maxKeys       = 256               // per mapping
	maxItems      = 1024              // per list
	maxValues     = 2 * maxIndicators // with aliases expanded
	maxExpanded   = 2 * MaxFileSize   // bytes, with aliases expanded
)

// Limits of the error reported for a document.
const (
	maxProblems      = 20
	maxProblemLength = 400 // bytes
)

// Limits of a text value, in bytes. Most fields have a lower one of their own.
const (
	maxLine = 4 << 10
	maxText = 256 << 10
)

// multiLineField matches the fields, other than secrets, that hold prose or PEM.
var multiLineField = regexp.MustCompile(`^(description|console|ca|cert|certificate)$`)

// CheckText rejects a value that is too long for its field, or that could disturb a terminal or a table.
func CheckText(field, value string) error {
	limit, isForbidden := maxLine, unicode.IsControl
	if redact.IsSecretName(field) { // it is never shown
		limit, isForbidden = maxText, func(rune) bool { return false }
	} else if multiLineField.MatchString(field) {
		limit, isForbidden = maxText, func(r rune) bool { return unicode.IsControl(r) && !strings.ContainsRune("\t\r\n", r) }
	}
	if len(value) > limit {
		return fmt.Errorf("%.40s has %d bytes, and the limit is %d", field, len(value), limit)
	}
	if i := strings.IndexFunc(value, isForbidden); i >= 0 {
		return fmt.Errorf("%.40s has the control character %.1q: use one line of text", field, value[i:])
	}
	return nil
}

// CheckDocumentSize rejects a YAML or JSON document that may hold too many values, without parsing
// it.
func CheckDocumentSize(data []byte) error {
	if len(data) > MaxFileSize {
		return Problems{{Text: "the document is larger than 1 MiB"}}
	}
	indicators := 0
	for i, c := range data {
		switch c {
		case ',', ':', '[', '{', '?', '#':
			indicators++
		case '-': // begins a list item unless ASCII text follows
			if i+1 == len(data) || data[i+1] <= ' ' || data[i+1] > '~' {
				indicators++
			}
		}
	}
	if indicators > maxIndicators {
		return Problems{{Text: fmt.Sprintf("the document has more than %d keys, list items and comments", maxIndicators)}}
	}
	return nil
}

func checkKeys(mapping *yaml.Node, linesBefore int) error {
	type name struct {
		kind  yaml.Kind
		value string
	}
	lines := map[name]int{}
	for i := 0; i < len(mapping.Content); i += 2 {
		key := mapping.Content[i]
		if line, repeated := lines[name{key.Kind, key.Value}]; repeated {
			return problemAt(key, "mapping key %.64q already defined at line %d", key.Value, line+linesBefore)
		}
		if len(lines) == maxKeys {
			return problemAt(mapping, "a mapping has more than %d keys", maxKeys)
		}
		lines[name{key.Kind, key.Value}] = key.Line
	}
	return nil
}

func problemAt(node *yaml.Node, format string, args ...any) error {
	return Problems{{Place: Line(node.Line), Text: fmt.Sprintf(format, args...)}}
}

// shortened returns the first problems, each of limited length, and counts the rest.
func (p Problems) shortened() Problems {
	var short Problems
	for _, problem := range p[:min(len(p), maxProblems)] {
		problem.Text = ElideMiddle(problem.Text, maxProblemLength)
		short = append(short, problem)
	}
	if len(p) > maxProblems {
		short = append(short, Problem{Text: fmt.Sprintf("and %d more problems", len(p)-maxProblems)})
	}
	return short
}

// ElideMiddle removes the middle of a message that is longer than maxBytes. It keeps both ends,
// because a message names its subject first and its reason last.
func ElideMiddle(message string, maxBytes int) string {
	const gap = " [...] "
	if len(message) <= maxBytes {
		return message
	}
	half := (maxBytes - len(gap)) / 2
	return strings.ToValidUTF8(message[:half]+gap+message[len(message)-half:], "")
}
