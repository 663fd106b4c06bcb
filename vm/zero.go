package vm

import (
	"fmt"
	"slices"
	"strconv"

	"go.yaml.in/yaml/v3"

	"vmctl/vm/parse"
)

// nonZeroFields maps the spec fields that must not be set to 0, by section, to their defaults. An
// explicit 0 cannot be distinguished from an unset field and would silently select the default.
var notZero = map[string]map[string]string{
	"":           {"cpus": "1", "queues": "one for each vCPU", "memory": defaultMemory.String()},
	"protection": {"interval_seconds": number(defaultInterval), "latency_seconds": number(defaultLatency)},
	"restart":    {"attempts": number(defaultAttempts), "window_seconds": number(defaultWindow), "backoff_seconds": number(defaultBackoff), "silence_seconds": number(defaultSilence)},
	"recovery":   {"attempts": number(defaultStarts), "backoff_seconds": number(defaultStartBackoff), "settle_seconds": number(defaultSettle)},
}

func number(n float64) string { return strconv.FormatFloat(n, 'g', -1, 64) }

// zeroValueProblems returns a problem for each explicit 0 in a spec, or a partial spec, that would
// select a default.
func zeroes(data []byte) (problems []string) {
	var document yaml.Node
	if parse.Unmarshal(data, &document) != nil || len(document.Content) != 1 {
		return nil // the decoder reports syntax errors
	}
	top := document.Content[0]
	for section, fields := range notZero {
		mapping, prefix := top, ""
		if section != "" {
			mapping, prefix = under(top, section), section+" "
		}
		for name, otherwise := range fields {
			if value := under(mapping, name); isZero(value) {
				problems = append(problems, fmt.Sprintf("line %d: %s%s: use more than 0; %s is the default", value.Line, prefix, name, otherwise))
			}
		}
	}
	if disks := under(top, "disks"); disks != nil {
		for _, d := range disks.Content {
			if value := under(d, "size"); isZero(value) {
				problems = append(problems, fmt.Sprintf("line %d: a disk's size: use more than 0; leave it out for that of its image", value.Line))
			}
		}
	}
	slices.Sort(problems)
	return problems
}

// yamlValue returns the value of key in a YAML mapping, or nil if there is none.
func under(mapping *yaml.Node, key string) *yaml.Node {
	if mapping == nil || mapping.Kind != yaml.MappingNode {
		return nil
	}
	for i := 0; i+1 < len(mapping.Content); i += 2 {
		if mapping.Content[i].Value == key {
			return mapping.Content[i+1]
		}
	}
	return nil
}

// isZeroScalar reports whether a YAML value is a number, duration or size of zero.
func isZero(value *yaml.Node) bool {
	if value == nil || value.Kind != yaml.ScalarNode {
		return false
	}
	if n, err := strconv.ParseFloat(value.Value, 64); err == nil {
		return n == 0
	}
	if span, err := parse.Duration(value.Value); err == nil {
		return span == 0
	}
	size, err := ParseSize(value.Value)
	return err == nil && size == 0
}
