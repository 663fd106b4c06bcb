package apply

import (
	"encoding/json"
	"maps"

	"vmctl/vm/specs"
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

// Difference is one changed value.
type Difference = specs.Difference
