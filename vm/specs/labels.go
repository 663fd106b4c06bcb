package specs

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

const (
	maxDescriptionBytes = 2048
	maxLabels           = 64
	maxLabelKeyBytes    = 63
	maxLabelValueBytes  = 255
)

var labelKeyPattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._/-]*$`)

func (s Spec) checkLabels(f *Problems) {
	isText := func(text string) bool {
		return utf8.ValidString(text) && !strings.ContainsFunc(text, unicode.IsControl)
	}
	if len(s.Description) > maxDescriptionBytes {
		f.AddAt("description", "description: use at most %d bytes of UTF-8 text", maxDescriptionBytes)
	} else if !isText(strings.Join(strings.Fields(s.Description), " ")) {
		f.AddAt("description", "description: use UTF-8 text without control characters other than tabs and line breaks")
	}
	if len(s.Labels) > maxLabels {
		f.AddAt("labels", "%d labels: use at most %d", len(s.Labels), maxLabels)
		return
	}
	for _, key := range slices.Sorted(maps.Keys(s.Labels)) {
		if len(key) > maxLabelKeyBytes || !labelKeyPattern.MatchString(key) {
			f.AddAt("labels", "label %.70q: a key has 1 to %d letters, digits, '.', '_', '/' and '-', and begins with a letter or digit", key, maxLabelKeyBytes)
		} else if value := s.Labels[key]; len(value) > maxLabelValueBytes || !isText(value) {
			f.AddAt("labels", "label %s: a value is one line of at most %d bytes, without control characters", key, maxLabelValueBytes)
		}
	}
}

// withoutEmptyLabels drops the labels with an empty value, which is how a patch removes one.
func withoutEmptyLabels(labels map[string]string) map[string]string {
	labels = maps.Clone(labels)
	if maps.DeleteFunc(labels, func(_, value string) bool { return value == "" }); len(labels) == 0 {
		return nil
	}
	return labels
}

// ParseLabelSelector returns a predicate that holds if all terms do. A term is KEY=VALUE, KEY!=VALUE, KEY or
// !KEY, or several of these with commas between them.
func ParseLabelSelector(terms []string) (matches func(labels map[string]string) bool, err error) {
	var tests []func(map[string]string) bool
	var conditions []string
	for _, term := range terms {
		conditions = append(conditions, strings.Split(term, ",")...)
	}
	for _, term := range conditions {
		term = strings.TrimSpace(term)
		key, value, hasValue := strings.Cut(term, "=")
		var negated bool
		if hasValue {
			key, negated = strings.CutSuffix(key, "!")
		} else {
			key, negated = strings.CutPrefix(key, "!")
		}
		// An empty value usually comes from an unset shell variable, and would select the wrong guests.
		if !labelKeyPattern.MatchString(key) || hasValue && value == "" {
			return nil, fmt.Errorf("label selector %q: use KEY=VALUE, KEY!=VALUE, KEY or !KEY", term)
		}
		tests = append(tests, func(labels map[string]string) bool {
			actual, has := labels[key]
			return (has && (!hasValue || actual == value)) != negated
		})
	}
	return func(labels map[string]string) bool {
		return !slices.ContainsFunc(tests, func(holds func(map[string]string) bool) bool { return !holds(labels) })
	}, nil
}
