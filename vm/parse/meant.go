package parse

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// secondsSuffix ends the names of duration fields that are stored as numbers.
const seconds = "_seconds"

// yamlFields returns the field types of a struct by YAML key.
func fields(typ reflect.Type) map[string]reflect.Type {
	known := map[string]reflect.Type{}
	for i := range typ.NumField() {
		field := typ.Field(i)
		name, _, _ := strings.Cut(field.Tag.Get("yaml"), ",")
		if name != "" && name != "-" {
			known[name] = field.Type
		}
	}
	return known
}

// maxListedFields is the most fields that a suggestion lists in full.
const fewFields = 10

// suggestField returns a hint to append to the error about an unknown key, or "" if there is none.
func meant(word string, typ, top reflect.Type) string {
	var like, elsewhere []string
	for name := range fields(typ) {
		if Near(word, name) {
			like = append(like, fmt.Sprintf("%q", name))
		}
	}
	for part, of := range fields(top) {
		if of.Kind() == reflect.Pointer {
			of = of.Elem()
		}
		if of.Kind() != reflect.Struct || of == typ {
			continue
		}
		for name := range fields(of) {
			if plain(name) == plain(word) {
				elsewhere = append(elsewhere, fmt.Sprintf("`%s: {%s: ...}`", part, name))
			}
		}
	}
	slices.Sort(like)
	slices.Sort(elsewhere)
	switch {
	case len(elsewhere) > 0:
		return "; write " + strings.Join(elsewhere, " or ")
	case len(like) > 0:
		return "; did you mean " + strings.Join(like, " or ") + "?"
	case typ != top && len(fields(typ)) <= fewFields:
		return "; it has " + strings.Join(slices.Sorted(maps.Keys(fields(typ))), ", ")
	}
	return ""
}

// normalizeKey ignores common spelling variations: case, "-" for "_", a "_seconds" suffix and a
// plural "s".
func plain(word string) string {
	word = strings.ReplaceAll(strings.ToLower(word), "-", "_")
	return strings.TrimSuffix(strings.TrimSuffix(word, seconds), "s")
}

// IsTypo reports whether two words differ only by a typo: one edit, or two in long words.
func Near(a, b string) bool {
	a, b = plain(a), plain(b)
	return a == b || slips(a, b) <= min(len(a), len(b))/3 && slips(a, b) <= 2
}

// editDistance returns the number of insertions, deletions, substitutions and adjacent swaps that
// turn a into b. It returns 40 without comparing if either is longer than 40 bytes.
func slips(a, b string) int {
	if max(len(a), len(b)) > 40 {
		return 40
	}
	row := make([][]int, len(a)+1)
	for i := range row {
		row[i] = make([]int, len(b)+1)
		row[i][0] = i
	}
	for j := range row[0] {
		row[0][j] = j
	}
	for i := 1; i <= len(a); i++ {
		for j := 1; j <= len(b); j++ {
			changed := 1
			if a[i-1] == b[j-1] {
				changed = 0
			}
			row[i][j] = min(row[i-1][j]+1, row[i][j-1]+1, row[i-1][j-1]+changed)
			if i > 1 && j > 1 && a[i-1] == b[j-2] && a[i-2] == b[j-1] {
				row[i][j] = min(row[i][j], row[i-2][j-2]+1)
			}
		}
	}
	return row[len(a)][len(b)]
}
