package parse

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// secondsSuffix ends the names of duration fields that are stored as numbers.
const secondsSuffix = "_seconds"

// yamlFields returns the field types of a struct by YAML key.
func yamlFields(typ reflect.Type) map[string]reflect.Type {
	known := map[string]reflect.Type{}
	for i := range typ.NumField() {
		field := typ.Field(i)
		name, options, _ := strings.Cut(field.Tag.Get("yaml"), ",")
		if options == "inline" && field.Type.Kind() == reflect.Struct {
			maps.Copy(known, yamlFields(field.Type))
		} else if name != "" && name != "-" {
			known[name] = field.Type
		}
	}
	return known
}

// maxListedFields limits the hint for an unknown key: the hint lists a section's valid keys only if
// there are at most this many.
const maxListedFields = 10

// suggestField returns a hint to append to the error about an unknown key, or "" if there is none.
func suggestField(key string, typ, top reflect.Type) string {
	var similar, elsewhere []string
	for name := range yamlFields(typ) {
		if DifferByTypo(key, name) {
			similar = append(similar, fmt.Sprintf("%q", name))
		}
	}
	for section, fieldType := range yamlFields(top) {
		if fieldType.Kind() == reflect.Pointer {
			fieldType = fieldType.Elem()
		}
		if fieldType.Kind() != reflect.Struct || fieldType == typ {
			continue
		}
		for name := range yamlFields(fieldType) {
			if normalizeKey(name) == normalizeKey(key) {
				elsewhere = append(elsewhere, fmt.Sprintf("`%s: {%s: ...}`", section, name))
			}
		}
	}
	slices.Sort(similar)
	slices.Sort(elsewhere)
	switch {
	case len(elsewhere) > 0:
		return "; write " + strings.Join(elsewhere, " or ")
	case len(similar) > 0:
		return "; did you mean " + strings.Join(similar, " or ") + "?"
	case typ != top && len(yamlFields(typ)) <= maxListedFields:
		return "; it has " + strings.Join(slices.Sorted(maps.Keys(yamlFields(typ))), ", ")
	}
	return ""
}

// normalizeKey ignores common spelling variations: case, "-" for "_", a "_seconds" suffix and a
// plural "s".
func normalizeKey(word string) string {
	word = strings.ReplaceAll(strings.ToLower(word), "-", "_")
	return strings.TrimSuffix(strings.TrimSuffix(word, secondsSuffix), "s")
}

// DifferByTypo reports whether two words differ only by a typo: one edit, or two in long words.
func DifferByTypo(a, b string) bool {
	a, b = normalizeKey(a), normalizeKey(b)
	return a == b || editDistance(a, b) <= min(len(a), len(b))/3 && editDistance(a, b) <= 2
}

// editDistance returns the number of insertions, deletions, substitutions and adjacent swaps that
// turn a into b. It returns 40 without comparing if either is longer than 40 bytes.
func editDistance(a, b string) int {
	if max(len(a), len(b)) > 40 {
		return 40
	}
	distance := make([][]int, len(a)+1)
	for i := range distance {
		distance[i] = make([]int, len(b)+1)
		distance[i][0] = i
	}
	for j := range distance[0] {
		distance[0][j] = j
	}
	for i := 1; i <= len(a); i++ {
		for j := 1; j <= len(b); j++ {
			changed := 1
			if a[i-1] == b[j-1] {
				changed = 0
			}
			distance[i][j] = min(distance[i-1][j]+1, distance[i][j-1]+1, distance[i-1][j-1]+changed)
			if i > 1 && j > 1 && a[i-1] == b[j-2] && a[i-2] == b[j-1] {
				distance[i][j] = min(distance[i][j], distance[i-2][j-2]+1)
			}
		}
	}
	return distance[len(a)][len(b)]
}
