package parse

import (
	"fmt"
	"reflect"
	"strings"

	"go.yaml.in/yaml/v4"
)

// A Form rewrites the other ways to write a key's value into the one that is decoded and stored.
// It leaves what it does not recognize to the decoder.
type Form func(value *yaml.Node) error

func isValue(node *yaml.Node) bool {
	return node.Kind == yaml.ScalarNode && node.ShortTag() != "!!null"
}

func textNode(text string, line int) *yaml.Node {
	return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: text, Line: line}
}

// RateForm lets a Size be written as a Rate.
func RateForm(value *yaml.Node) error {
	if !isValue(value) {
		return nil
	}
	rate, err := Rate(value.Value)
	*value = *textNode(rate.String(), value.Line)
	return err
}

// MACForm lets a MAC address be written with any separators.
func MACForm(value *yaml.Node) error {
	if isValue(value) {
		*value = *textNode(MAC(value.Value), value.Line)
	}
	return nil
}

// ListForm lets a list of words be written as one text.
func ListForm(value *yaml.Node) error {
	words := List(value.Value)
	if !isValue(value) || len(words) == 0 {
		return nil
	}

	*value = yaml.Node{Kind: yaml.SequenceNode, Tag: "!!seq", Line: value.Line}
	for _, word := range words {
		value.Content = append(value.Content, textNode(word, value.Line))
	}
	return nil
}

// CommaTextForm lets a text with commas be written as a list.
func CommaTextForm(value *yaml.Node) error {
	var items []string
	if value.Kind == yaml.SequenceNode && value.Decode(&items) == nil {
		*value = *textNode(strings.Join(items, ","), value.Line)
	}
	return nil
}

func (r *normalizer) resolveAlias(key *yaml.Node, known map[string]reflect.Type) {
	if name := r.hints.Aliases[key.Value]; known[name] != nil && known[key.Value] == nil {
		key.Value = name
	}
}

func (r *normalizer) applyForm(key string, value *yaml.Node) {
	form := r.hints.Forms[key]
	if form == nil {
		return
	}
	if err := form(value); err != nil {
		r.addValueProblem(value.Line, key, err)
	}
}

// CheckOption fails if the struct T has no such YAML key. It is for options in a flag, where a line number would mean nothing.
func CheckOption[T any](key string) error {
	typ := reflect.TypeFor[T]()
	if yamlFields(typ)[key] == nil {
		return fmt.Errorf("unknown option %q%s", key, suggestField(key, typ, typ))
	}
	return nil
}
