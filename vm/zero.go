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
var nonZeroFields = map[string]map[string]string{
	"":           {"cpus": "1", "queues": "one for each vCPU", "memory": defaultMemory.String()},
	"protection": {"interval_seconds": formatNumber(defaultInterval), "latency_seconds": formatNumber(defaultLatency)},
	"restart":    {"attempts": formatNumber(defaultRestartAttempts), "window_seconds": formatNumber(defaultRestartWindow), "backoff_seconds": formatNumber(defaultRestartBackoff), "silence_seconds": formatNumber(defaultSilence)},
	"recovery":   {"attempts": formatNumber(defaultStartAttempts), "backoff_seconds": formatNumber(defaultStartBackoff), "settle_seconds": formatNumber(defaultSettle)},
}

func formatNumber(n float64) string { return strconv.FormatFloat(n, 'g', -1, 64) }

// zeroValueProblems returns a problem for each explicit 0 in a spec, or a partial spec, that would
// select a default.
func zeroValueProblems(data []byte) (problems []string) {
	var document yaml.Node
	if parse.UnmarshalUntrustedYAML(data, &document) != nil || len(document.Content) != 1 {
		return nil // the decoder reports syntax errors
	}
	top := document.Content[0]
	for section, fields := range nonZeroFields {
		mapping, prefix := top, ""
		if section != "" {
			mapping, prefix = yamlValue(top, section), section+" "
		}
		for name, defaultValue := range fields {
			if value := yamlValue(mapping, name); isZeroScalar(value) {
				problems = append(problems, fmt.Sprintf("line %d: %s%s%s: use more than 0; %s is the default", value.Line, prefix, name, flagSuffix(name), defaultValue))
			}
		}
	}
	if disks := yamlValue(top, "disks"); disks != nil {
		for _, d := range disks.Content {
			if value := yamlValue(d, "size"); isZeroScalar(value) {
				problems = append(problems, fmt.Sprintf("line %d: a disk's size: use more than 0; leave it out to use the size of the image", value.Line))
			}
		}
	}
	slices.Sort(problems)
	return problems
}

// yamlValue returns the value of key in a YAML mapping, or nil if there is none.
func yamlValue(mapping *yaml.Node, key string) *yaml.Node {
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
func isZeroScalar(value *yaml.Node) bool {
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
