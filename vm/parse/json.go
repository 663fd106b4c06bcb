package parse

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"reflect"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v4"
)

// isJSON reports whether source consists of JSON objects and arrays, as one command or several in a row print them.
func isJSON(source []byte) bool {
	if text := bytes.TrimSpace(source); len(text) == 0 || text[0] != '{' && text[0] != '[' || !utf8.Valid(source) {
		return false
	}
	for decoder := json.NewDecoder(bytes.NewReader(source)); ; {
		if err := decoder.Decode(new(json.RawMessage)); err != nil {
			return errors.Is(err, io.EOF)
		}
	}
}

// jsonTrees converts each value of valid JSON into the tree of the same YAML.
func jsonTrees(source []byte) iter.Seq2[*yaml.Node, error] {
	return func(yield func(*yaml.Node, error) bool) {
		values, line := json.NewDecoder(bytes.NewReader(source)), 1
		for begin := int64(0); values.Decode(new(json.RawMessage)) == nil; begin = values.InputOffset() {
			text := source[begin:values.InputOffset()]
			var root *yaml.Node
			err := CheckDocumentSize(text)
			if err == nil {
				reader := jsonReader{text: text, tokens: json.NewDecoder(bytes.NewReader(text)), line: line}
				reader.tokens.UseNumber()
				root = reader.value()
			}
			if line += bytes.Count(text, []byte("\n")); !yield(root, err) {
				return
			}
		}
	}
}

type jsonReader struct {
	text    []byte
	tokens  *json.Decoder
	counted int64 // the offset that is on line
	line    int
}

// value returns the next value, or nil at the end of an object or array.
func (r *jsonReader) value() *yaml.Node {
	token, _ := r.tokens.Token() // the text is valid
	r.line += bytes.Count(r.text[r.counted:r.tokens.InputOffset()], []byte("\n"))
	r.counted = r.tokens.InputOffset()
	node := &yaml.Node{Kind: yaml.ScalarNode, Line: r.line}
	switch token := token.(type) {
	case nil:
		node.Value = "null"
	case string:
		node.Tag, node.Style, node.Value = "!!str", yaml.DoubleQuotedStyle, token
	case json.Delim:
		if token == '}' || token == ']' {
			return nil
		}
		if node.Kind, node.Tag = yaml.MappingNode, "!!map"; token == '[' {
			node.Kind, node.Tag = yaml.SequenceNode, "!!seq"
		}
		for child := r.value(); child != nil; child = r.value() {
			node.Content = append(node.Content, child)
		}
	default:
		node.Value = fmt.Sprint(token)
	}
	return node
}

// DecodeJSON decodes one JSON value by the json tags of into, within the limits of a document. It rejects unknown and repeated keys,
// and the text that CheckText rejects.
func DecodeJSON(data []byte, into any) error {
	data, err := NormalizeText(data)
	if err != nil {
		return err
	}
	if err := CheckDocumentSize(data); err != nil {
		return err
	}
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(into); err != nil {
		if wrong, ok := errors.AsType[*json.UnmarshalTypeError](err); ok && wrong.Field != "" {
			return fmt.Errorf("%s: %s is expected here, not the %.40s", wrong.Field, describeKind(wrong.Type), wrong.Value)
		}
		return err
	}
	if _, err := decoder.Token(); !errors.Is(err, io.EOF) {
		return errors.New("there is text after the JSON object")
	}
	decodeMu.Lock()
	defer decodeMu.Unlock()
	document, err := OnlyDocument(data)
	if err != nil {
		return err
	}
	return checkTexts("", document.root)
}

func checkTexts(field string, node *yaml.Node) error {
	for i, child := range node.Content {
		name := field
		if node.Kind == yaml.MappingNode && i%2 == 1 {
			name = strings.ToLower(node.Content[i-1].Value)
		}
		if err := checkTexts(name, child); err != nil {
			return err
		}
	}
	return CheckText(field, node.Value)
}

func describeKind(typ reflect.Type) string {
	switch zero := reflect.Zero(typ); {
	case zero.CanInt():
		return "a whole number"
	case zero.CanUint():
		return "a whole number of 0 or more"
	case typ.Kind() == reflect.Slice:
		return "a list"
	}
	return cmp.Or(builtinExpected[typ.Kind().String()], "an object")
}
