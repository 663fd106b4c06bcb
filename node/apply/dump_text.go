package apply

import (
	"encoding"
	"fmt"
	"iter"
	"net/url"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v4"

	"vmctl/vm/parse"
)

// fileName returns one element of a path, whatever the names contain. Different names give different files.
func fileName(kind string, names []string) string {
	var escaped []string
	for _, name := range names {
		if name != "" {
			escaped = append(escaped, url.QueryEscape(name))
		}
	}
	return kind + "-" + strings.Join(escaped, "@") + ".yaml"
}

// documentText writes all keys of a document that are set. It follows the tags that Load reads, so a new key needs no code here.
func documentText(document any) string {
	var text strings.Builder
	encoder := yaml.NewEncoder(&text)
	encoder.SetIndent(2)
	_ = encoder.Encode(toNode(reflect.ValueOf(document))) // a tree of valid scalars always encodes
	_ = encoder.Close()
	return text.String()
}

// keysOf returns the fields of a struct that are set, by their keys in a document.
func keysOf(object reflect.Value) iter.Seq2[string, reflect.Value] {
	return func(yield func(string, reflect.Value) bool) {
		for i := range object.NumField() {
			field, value := object.Type().Field(i), object.Field(i)
			key, options, _ := strings.Cut(field.Tag.Get("yaml"), ",")
			switch {
			case !field.IsExported(), key == "-", value.IsZero():
			case options == "inline":
				for key, value := range keysOf(value) {
					if !yield(key, value) {
						return
					}
				}
			case !yield(key, value):
				return
			}
		}
	}
}

func toNode(value reflect.Value) *yaml.Node {
	if value.Kind() == reflect.Interface {
		value = value.Elem()
	}
	value = reflect.Indirect(value)
	marshaler, isText := value.Interface().(encoding.TextMarshaler)
	if isText {
		text, _ := marshaler.MarshalText() // sizes always encode
		return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: string(text)}
	}

	node := &yaml.Node{Kind: yaml.MappingNode}
	switch value.Kind() {
	case reflect.Struct:
		for key, field := range keysOf(value) {
			node.Content = append(node.Content, textNode(key), toNode(field))
		}
	case reflect.Map:
		keys := value.MapKeys()
		slices.SortFunc(keys, func(a, b reflect.Value) int { return strings.Compare(a.String(), b.String()) })
		for _, key := range keys {
			node.Content = append(node.Content, toNode(key), toNode(value.MapIndex(key)))
		}
	case reflect.Slice:
		node.Kind = yaml.SequenceNode
		for _, item := range value.Seq2() {
			node.Content = append(node.Content, toNode(item))
		}
	case reflect.String:
		return textNode(value.String())
	case reflect.Float64:
		return &yaml.Node{Kind: yaml.ScalarNode, Value: strconv.FormatFloat(value.Float(), 'f', -1, 64)}
	default:
		return &yaml.Node{Kind: yaml.ScalarNode, Value: fmt.Sprint(value.Interface())}
	}
	return node
}

var plainText = regexp.MustCompile(`^[A-Za-z/][\w./+=@:-]*$`)

// textNode quotes all but simple words. A text is then one line, and can be taken for no number, switch, key or document.
func textNode(text string) *yaml.Node {
	node := &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: strings.ToValidUTF8(text, "\ufffd")}
	_, err := parse.Bool(text)
	isSwitch := err == nil
	if isSwitch || !plainText.MatchString(text) {
		node.Style = yaml.DoubleQuotedStyle
	}
	return node
}
