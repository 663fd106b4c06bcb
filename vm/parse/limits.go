package parse

import (
	"fmt"
	"strings"

	"go.yaml.in/yaml/v3"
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

// UnmarshalUntrustedYAML is yaml.Unmarshal for untrusted input: it applies the same limits as
// DecodeYAML.
func UnmarshalUntrustedYAML(data []byte, into any) error {
	if err := CheckDocumentSize(data); err != nil {
		return err
	}
	var document yaml.Node
	if err := yaml.Unmarshal(data, &document); err != nil {
		return err
	}
	if err := checkShape(&document); err != nil {
		return err
	}
	if node, ok := into.(*yaml.Node); ok {
		*node = document
		return nil
	}
	return document.Decode(into)
}

// CheckDocumentSize rejects a YAML or JSON document that may hold too many values, without parsing
// it.
func CheckDocumentSize(data []byte) error {
	if len(data) > MaxFileSize {
		return Problems{"the document is larger than 1 MiB"}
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
		return Problems{fmt.Sprintf("the document has more than %d keys, list items and comments", maxIndicators)}
	}
	return nil
}

// checkShape rejects duplicate keys, and documents that exceed the limits once aliases are
// expanded.
func checkShape(document *yaml.Node) error {
	values, size := 0, 0
	var check func(node *yaml.Node, depth int) error
	check = func(node *yaml.Node, depth int) error {
		if node.Kind == yaml.AliasNode {
			node = node.Alias
		}
		values, size = values+1, size+len(node.Value)+len(node.Tag)
		switch {
		case depth > maxDepth:
			return problemAt(node, "values are nested more than %d levels deep, or an alias contains itself", maxDepth)
		case values > maxValues || size > maxExpanded:
			return problemAt(node, "aliases expand the document to more than %d values or 2 MiB", maxValues)
		case node.Kind == yaml.SequenceNode && len(node.Content) > maxItems:
			return problemAt(node, "a list has more than %d items", maxItems)
		case node.Kind == yaml.MappingNode:
			if err := checkKeys(node); err != nil {
				return err
			}
		}
		for _, child := range node.Content {
			if err := check(child, depth+1); err != nil {
				return err
			}
		}
		return nil
	}
	return check(document, 0)
}

func checkKeys(mapping *yaml.Node) error {
	type name struct {
		kind  yaml.Kind
		value string
	}
	lines := map[name]int{}
	for i := 0; i < len(mapping.Content); i += 2 {
		key := mapping.Content[i]
		if line, repeated := lines[name{key.Kind, key.Value}]; repeated {
			return problemAt(key, "mapping key %.64q already defined at line %d", key.Value, line)
		}
		if len(lines) == maxKeys {
			return problemAt(mapping, "a mapping has more than %d keys", maxKeys)
		}
		lines[name{key.Kind, key.Value}] = key.Line
	}
	return nil
}

func problemAt(node *yaml.Node, format string, args ...any) error {
	return Problems{fmt.Sprintf("line %d: ", node.Line) + fmt.Sprintf(format, args...)}
}

// shortened returns the first problems, each of limited length, and counts the rest.
func (p Problems) shortened() Problems {
	var short Problems
	for _, problem := range p[:min(len(p), maxProblems)] {
		short = append(short, ElideMiddle(problem, maxProblemLength))
	}
	if len(p) > maxProblems {
		short = append(short, fmt.Sprintf("and %d more problems", len(p)-maxProblems))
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
