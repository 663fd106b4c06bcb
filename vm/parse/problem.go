package parse

import (
	"fmt"
	"strings"
)

// Problem is one mistake in a file or request. A form shows only its Text, at its Field.
type Problem struct {
	Place string // as a reader finds it, such as "line 3" or "nic 0"; may be empty
	Field string // the keys that lead to the value, such as "limits.io_read" or "nics.mac"; may be empty
	Text  string
}

func (p Problem) String() string {
	if p.Place == "" {
		return p.Text
	}
	return p.Place + ": " + p.Text
}

// Line returns the Place of a line.
func Line(number int) string { return fmt.Sprint("line ", number) }

// Problems is an error that lists everything wrong with a file, with line numbers.
type Problems []Problem

func (p Problems) Error() string { return Join(p, "\n  ") }

// Join formats problems with their places.
func Join(problems []Problem, separator string) string {
	texts := make([]string, len(problems))
	for i, problem := range problems {
		texts[i] = problem.String()
	}
	return strings.Join(texts, separator)
}
