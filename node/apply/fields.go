package apply

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"vmctl/vm/redact"
)

// fields is a JSON object.
type fields = map[string]any

func toFields(value any) (f fields) {
	data, _ := json.Marshal(value) // specs and API types always encode
	_ = json.Unmarshal(data, &f)
	return f
}

// typedFields returns the keys of raw with the values of typed, which the strict decoder has read. A generic
// decoder turns the label 1.10 into a number, while typed omits a value that is zero.
func typedFields(raw, typed any) any {
	switch raw := raw.(type) {
	case fields:
		known, _ := typed.(fields)
		result := fields{}
		for key, value := range raw {
			if value != nil { // a key without a value sets nothing
				result[key] = typedFields(value, known[key])
			}
		}
		return result
	case []any:
		if known, _ := typed.([]any); len(known) == len(raw) {
			for i := range raw {
				raw[i] = typedFields(raw[i], known[i])
			}
			return raw
		}
	}
	if typed == nil {
		return raw
	}
	return typed
}

func objects(list any) (items []fields) {
	values, _ := list.([]any)
	for _, value := range values {
		item, _ := value.(fields)
		items = append(items, overlay(item, nil))
	}
	return items
}

func overlay(base, over fields) fields {
	result := fields{}
	maps.Copy(result, base)
	maps.Copy(result, over)
	return result
}

// Difference is one changed value. From or To is empty if the value is unset.
type Difference struct {
	Field string `json:"field"`
	From  string `json:"from"`
	To    string `json:"to"`
}

// diff compares two values by their JSON form, and masks secrets.
func diff(from, to any) (list []Difference) {
	before, after := map[string]string{}, map[string]string{}
	flatten("", toFields(from), before)
	flatten("", toFields(to), after)
	paths := slices.AppendSeq(slices.Collect(maps.Keys(before)), maps.Keys(after))
	slices.Sort(paths)
	for _, path := range slices.Compact(paths) {
		d := Difference{path, before[path], after[path]}
		if d.From == d.To || path == "cloud_init.revision" {
			continue
		}
		for _, value := range []*string{&d.From, &d.To} {
			if *value = redact.Text(*value); *value != "" && redact.IsSecretName(path[strings.LastIndex(path, ".")+1:]) {
				*value = "(hidden)"
			}
		}
		list = append(list, d)
	}
	return list
}

func flatten(path string, value any, into map[string]string) {
	switch value := value.(type) {
	case nil:
	case fields:
		for key, child := range value {
			flatten(strings.TrimPrefix(path+"."+key, "."), child, into)
		}
	case []any:
		for i, child := range value {
			flatten(fmt.Sprint(path, ".", i), child, into)
		}
	default:
		into[path] = fmt.Sprint(value)
	}
}
