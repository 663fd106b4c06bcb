package parse

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"reflect"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.yaml.in/yaml/v3"

	"vmctl/vm/redact"
)

// ErrEmpty means that a file contains no document.
var ErrEmpty = errors.New("the file is empty")

// Problems is an error that lists everything wrong with a file, with line numbers.
type Problems []string

func (p Problems) Error() string { return strings.Join(p, "\n  ") }

// ErrorHints holds the user-facing wording for error messages about the Go types that a file is
// decoded into.
type ErrorHints struct {
	StructNames         map[string]string // by Go struct name: what to call the struct in a message, such as "a disk"
	ExpectedValueByType map[string]string // by qualified type name: the kind of value expected
	Synonyms            map[string]string // maps top-level keys that users know from other tools to vmctl's keys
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
	err := decodeDocument(NormalizeText(data), into, hints)
	if problems, ok := errors.AsType[Problems](err); ok {
		secrets := redact.FindSecrets(string(NormalizeText(data)))
		for i, problem := range problems { // the problems quote the file, which may hold secrets
			problems[i] = redact.Text(redact.KnownSecrets(problem, secrets))
		}
		return problems.shortened()
	}
	return err
}

// decodeMu serializes DecodeYAML, so that the memory use of concurrent requests does not add up.
var decodeMu sync.Mutex

func decodeDocument(data []byte, into any, hints ErrorHints) error {
	if err := CheckDocumentSize(data); err != nil {
		return err
	}
	decoder := yaml.NewDecoder(bytes.NewReader(data))
	var document, more yaml.Node
	if err := decoder.Decode(&document); errors.Is(err, io.EOF) {
		return ErrEmpty
	} else if err != nil {
		return Problems{cmp.Or(syntaxHint(data), yamlErrorHints.Replace(strings.TrimPrefix(err.Error(), "yaml: ")))}
	}
	if hint := syntaxHint(data); hint != "" && document.Content[0].Kind == yaml.ScalarNode {
		return Problems{hint}
	}
	if err := decoder.Decode(&more); err == nil {
		return Problems{fmt.Sprintf("line %d: a second YAML document begins here: merge it into the first one, or move it to its own file", more.Line)}
	} else if !errors.Is(err, io.EOF) {
		return Problems{"the file continues after the end of the document: indent top-level keys equally, and remove `---` and `...`"}
	}
	if err := checkShape(&document); err != nil {
		return err
	}
	top := reflect.TypeOf(into).Elem()
	r := normalizer{hints: hints, top: top, seen: map[*yaml.Node]bool{}}
	r.walk(document.Content[0], top, "")
	var typed *yaml.TypeError
	if err := document.Decode(into); errors.As(err, &typed) {
		for _, text := range typed.Errors {
			r.problems = append(r.problems, hints.explain(text))
		}
	} else if err != nil {
		r.problems = append(r.problems, strings.TrimPrefix(err.Error(), "yaml: "))
	}
	if len(r.problems) > 0 {
		return r.problems
	}
	return nil
}

var typeErrorPattern = regexp.MustCompile("^(line \\d+: )cannot unmarshal !!\\w+ ?(`.*`)? ?into (\\S+)$")

// explain rewrites a type error from the YAML decoder in user-facing terms.
func (w ErrorHints) explain(text string) string {
	all := maps.Clone(builtinExpected)
	maps.Copy(all, w.ExpectedValueByType)
	if m := typeErrorPattern.FindStringSubmatch(text); m != nil && all[m[3]] != "" {
		return m[1] + strings.TrimPrefix(m[2]+": ", ": ") + all[m[3]] + " is expected here"
	}
	return text
}

// normalizer walks a document to report unknown fields and to rewrite values into the form that the
// decoder accepts.
type normalizer struct {
	hints    ErrorHints
	top      reflect.Type
	seen     map[*yaml.Node]bool // aliases may refer to a node many times
	problems Problems
}

func (r *normalizer) addProblem(line int, format string, args ...any) {
	r.problems = append(r.problems, fmt.Sprintf("line %d: ", line)+fmt.Sprintf(format, args...))
}

var unmarshalerType = reflect.TypeFor[yaml.Unmarshaler]()

// walk checks a node that will be decoded into typ. field is the node's key in the file.
func (r *normalizer) walk(node *yaml.Node, typ reflect.Type, field string) {
	if node.Kind == yaml.AliasNode {
		node = node.Alias
	}
	if typ.Kind() == reflect.Pointer {
		typ = typ.Elem()
	}
	if r.seen[node] || reflect.PointerTo(typ).Implements(unmarshalerType) {
		return
	}
	r.seen[node] = true
	switch {
	case node.Kind == yaml.ScalarNode:
		r.normalizeScalar(node, typ, field)
	case node.Kind == yaml.SequenceNode && typ.Kind() == reflect.Slice:
		for _, item := range node.Content {
			r.walk(item, typ.Elem(), field)
		}
	case node.Kind == yaml.MappingNode && typ.Kind() == reflect.Struct:
		known := yamlFields(typ)
		for i := 0; i+1 < len(node.Content); i += 2 {
			key := node.Content[i]
			if fieldType, ok := known[key.Value]; ok {
				r.walk(node.Content[i+1], fieldType, key.Value)
			} else if key.ShortTag() != "!!merge" {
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
		return
	}
	var err error
	quoted := node.ShortTag() == "!!str"
	switch {
	case typ == reflect.TypeFor[time.Duration]():
		var duration time.Duration
		duration, err = Duration(node.Value)
		*node = yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: duration.String(), Line: node.Line}
	case typ.Kind() == reflect.Float64 && quoted && strings.HasSuffix(field, secondsSuffix):
		var duration time.Duration
		duration, err = Duration(node.Value)
		*node = yaml.Node{Kind: yaml.ScalarNode, Value: strconv.FormatFloat(duration.Seconds(), 'g', -1, 64), Line: node.Line}
	case typ.Kind() == reflect.Bool:
		var on bool
		on, err = Bool(node.Value)
		*node = yaml.Node{Kind: yaml.ScalarNode, Tag: "!!bool", Value: strconv.FormatBool(on), Line: node.Line}
	case quoted && (typ.Kind() == reflect.Int || typ.Kind() == reflect.Float64):
		if _, parseErr := strconv.ParseFloat(node.Value, 64); parseErr == nil {
			node.Tag, node.Style = "", 0
		}
	}
	if err != nil {
		r.addProblem(node.Line, "%s: %v", field, err)
		node.Tag, node.Value = "!!null", "null"
	}
}
