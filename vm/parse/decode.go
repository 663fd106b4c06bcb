package parse

import (
	"errors"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.yaml.in/yaml/v4"
)

// ErrEmpty means that a file contains no document.
var ErrEmpty = errors.New("the file is empty")

// ErrorHints holds the user-facing wording for error messages about the Go types that a file is
// decoded into, and the other spellings that the file may use.
type ErrorHints struct {
	StructNames         map[string]string // by Go struct name: what to call the struct in a message, such as "a disk"
	ExpectedValueByType map[string]string // by qualified type name: the kind of value expected
	Synonyms            map[string]string // maps top-level keys that users know from other tools to vmctl's keys
	// NeedsValue has advice for the keys that must not be left blank, as a template with an unset variable leaves them.
	NeedsValue map[string]string

	Aliases map[string]string // further names of keys
	Forms   map[string]Form   // by key
}

// builtinExpected describes, for error messages, the value that each built-in Go type expects.
var builtinExpected = map[string]string{
	"int": "a whole number", "float64": "a number", "bool": "true or false", "string": "text", "[]string": "a list of strings",
	"map[string]string": "a mapping (name: value)",
}

// DecodeYAML decodes a single YAML or JSON document into a struct. Fields that the document omits
// keep their values. The input is untrusted; limits.go defines its limits.
func DecodeYAML(data []byte, into any, hints ErrorHints) error {
	decodeMu.Lock()
	defer decodeMu.Unlock()
	document, err := OnlyDocument(data)
	if err != nil {
		return err
	}
	return document.Decode(into, hints)
}

// decodeMu serializes DecodeYAML, so that the memory use of concurrent requests does not add up.
var decodeMu sync.Mutex

// Decode is like DecodeYAML for one of a file's documents.
func (d Document) Decode(into any, hints ErrorHints) error {
	top := reflect.TypeOf(into).Elem()
	r := normalizer{hints: hints, top: top}
	r.walk(d.root, top, "")
	r.addDecoderProblems(d.root.Decode(into))
	if len(r.problems) > 0 {
		return d.withoutSecrets(r.problems)
	}
	return nil
}

var typeErrorPattern = regexp.MustCompile("^cannot construct !!\\w+ ?(`.*`)? ?into (\\S+)$")

// explain rewrites a type error from the YAML decoder in user-facing terms.
func (w ErrorHints) explain(text string) string {
	all := maps.Clone(builtinExpected)
	maps.Copy(all, w.ExpectedValueByType)
	if m := typeErrorPattern.FindStringSubmatch(text); m != nil && all[m[2]] != "" {
		return strings.TrimPrefix(m[1]+": ", ": ") + all[m[2]] + " is expected here"
	}
	return text
}

// normalizer walks a document to report unknown fields and to rewrite values into the form that the
// decoder accepts.
type normalizer struct {
	hints    ErrorHints
	top      reflect.Type
	keys     []string // that lead to the node being walked
	problems Problems
}

func (r *normalizer) addProblem(line int, format string, args ...any) {
	r.problems = append(r.problems, Problem{Place: Line(line), Field: strings.Join(r.keys, "."), Text: fmt.Sprintf(format, args...)})
}

func (r *normalizer) addValueProblem(line int, key string, err error) {
	r.problems = append(r.problems, Problem{Place: Line(line) + ": " + key, Field: strings.Join(r.keys, "."), Text: err.Error()})
}

func (r *normalizer) addDecoderProblems(err error) {
	if refused, ok := errors.AsType[*yaml.LoadErrors](err); ok {
		for _, value := range refused.Errors {
			r.addProblem(value.Mark.Line, "%s", r.hints.explain(value.Message))
		}
	} else if err != nil {
		r.problems = append(r.problems, Problem{Text: strings.TrimPrefix(err.Error(), "yaml: ")})
	}
}

// tryUnmarshaler reports an invalid value while its field is known, and replaces it by null.
func (r *normalizer) tryUnmarshaler(node *yaml.Node, typ reflect.Type) {
	err := node.Decode(reflect.New(typ).Interface())
	if err != nil {
		r.addDecoderProblems(err)
		*node = yaml.Node{Kind: yaml.ScalarNode, Tag: "!!null", Value: "null", Line: node.Line}
	}
}

var unmarshalerType = reflect.TypeFor[yaml.Unmarshaler]()

// walk checks a node that will be decoded into typ. field is the node's key in the file.
func (r *normalizer) walk(node *yaml.Node, typ reflect.Type, field string) {
	if typ.Kind() == reflect.Pointer {
		typ = typ.Elem()
	}
	if reflect.PointerTo(typ).Implements(unmarshalerType) {
		r.tryUnmarshaler(node, typ)
		return
	}
	switch {
	case node.Kind == yaml.ScalarNode:
		r.normalizeScalar(node, typ, field)
	case node.Kind == yaml.SequenceNode && typ.Kind() == reflect.Slice:
		node.Content = slices.DeleteFunc(node.Content, func(item *yaml.Node) bool { return item.ShortTag() == "!!null" }) // as the decoder does
		for _, item := range node.Content {
			r.walk(item, typ.Elem(), field)
		}
	case node.Kind == yaml.MappingNode && typ.Kind() == reflect.Map:
		for i := 1; i < len(node.Content); i += 2 {
			r.walk(node.Content[i], typ.Elem(), field)
		}
	case node.Kind == yaml.MappingNode && typ.Kind() == reflect.Struct:
		known := yamlFields(typ)
		for i := 0; i+1 < len(node.Content); i += 2 {
			key := node.Content[i]
			r.resolveAlias(key, known)
			if fieldType, ok := known[key.Value]; ok {
				r.keys = append(r.keys, key.Value)
				r.applyForm(key.Value, node.Content[i+1])
				r.walk(node.Content[i+1], fieldType, key.Value)
				r.keys = r.keys[:len(r.keys)-1]
			} else {
				suggestion := ""
				if len(r.problems) < maxProblems { // later problems are only counted
					suggestion = suggestField(key.Value, typ, r.top)
				}
				if synonym := r.hints.Synonyms[key.Value]; synonym != "" && typ == r.top {
					suggestion = "; use `" + synonym + "`"
				}
				r.addProblem(key.Line, "unknown field %q of %s%s", key.Value, r.hints.StructNames[typ.Name()], suggestion)
			}
		}
	}
}

// normalizeScalar rewrites a value that users may write in more ways than the decoder accepts. An
// invalid value is replaced by null, so that it is reported only once.
func (r *normalizer) normalizeScalar(node *yaml.Node, typ reflect.Type, field string) {
	if node.ShortTag() == "!!null" {
		if advice := r.hints.NeedsValue[field]; advice != "" && node.Value == "" {
			r.addProblem(node.Line, "%s has no value: %s", field, advice)
		}
		return
	}
	var err error
	switch zero := reflect.Zero(typ); {
	case typ == reflect.TypeFor[time.Duration]():
		var duration time.Duration
		duration, err = Duration(node.Value)
		*node = yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: duration.String(), Line: node.Line}
	case typ.Kind() == reflect.Float64 && !decimal.MatchString(node.Value) && strings.HasSuffix(field, secondsSuffix):
		var duration time.Duration
		duration, err = Duration(node.Value)
		*node = yaml.Node{Kind: yaml.ScalarNode, Value: strconv.FormatFloat(duration.Seconds(), 'g', -1, 64), Line: node.Line}
	case typ.Kind() == reflect.Bool:
		var on bool
		on, err = Bool(node.Value)
		*node = yaml.Node{Kind: yaml.ScalarNode, Tag: "!!bool", Value: strconv.FormatBool(on), Line: node.Line}
	case zero.CanInt() || zero.CanUint():
		var n int64
		n, err = Integer(node.Value)
		*node = yaml.Node{Kind: yaml.ScalarNode, Value: strconv.FormatInt(n, 10), Line: node.Line}
	case zero.CanFloat():
		var n float64
		n, err = Number(node.Value)
		*node = yaml.Node{Kind: yaml.ScalarNode, Value: strconv.FormatFloat(n, 'g', -1, 64), Line: node.Line}
	case typ.Kind() == reflect.String && len(node.Value) > maxText:
		err = fmt.Errorf("the text is longer than %v", Size(maxText))
	}
	if err != nil {
		r.addValueProblem(node.Line, field, err)
		node.Tag, node.Value = "!!null", "null"
	}
}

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
		if strings.EqualFold(key, name) {
			return fmt.Sprintf("; did you mean %q?", name)
		}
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
func normalizeKey(key string) string {
	key = strings.ReplaceAll(strings.ToLower(key), "-", "_")
	return strings.TrimSuffix(strings.TrimSuffix(key, secondsSuffix), "s")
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
