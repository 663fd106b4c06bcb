package specs

import (
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v4"

	"vmctl/vm/parse"
)

const maxSpecSize = parse.MaxFileSize

// ParseSpec parses a spec file, which must be a single YAML document without unknown fields. It
// neither fills in defaults nor checks values; see WithDefaults and Problems. The error is a
// *SpecError that lists every problem with its line number.
func ParseSpec(data []byte) (Spec, error) {
	var s Spec
	if len(data) > maxSpecSize {
		return Spec{}, &SpecError{Problems: Problems{{Text: fmt.Sprintf("the file is larger than %v", Size(maxSpecSize))}}}
	}
	data, err := parse.NormalizeText(data)
	if err != nil {
		return Spec{}, &SpecError{Problems: Problems{{Text: err.Error()}}}
	}
	if err := parse.DecodeYAML(data, &s, specTerms); err != nil {
		return Spec{}, parseError(s.Name, err)
	}
	if problems := zeroValueProblems(data); problems != nil {
		return Spec{}, &SpecError{Name: s.Name, Problems: problems}
	}
	return s, nil
}

// specTerms holds the user-facing names of a spec's parts for parse errors. The first two maps are
// keyed by Go type name.
var specTerms = parse.ErrorHints{
	StructNames: map[string]string{
		"Spec": "a guest", "Disk": "a disk", "NIC": "a nic", "Drive": "a cdrom", "Device": "a device",
		"Limits": "limits", "Protection": "protection", "Restart": "restart", "Recovery": "recovery", "CloudInit": "cloud_init",
	},
	ExpectedValueByType: map[string]string{
		"specs.Spec":          "a guest (name: NAME and so on)",
		"specs.Protection":    "a mapping (level: resume and so on)",
		"specs.Restart":       "a mapping (policy: always and so on)",
		"specs.Recovery":      "a mapping (action: resume and so on)",
		"specs.Limits":        "a mapping (cpu: 1.5 and so on)",
		"cloudinit.CloudInit": "a mapping (user: NAME and so on)",
		"[]specs.Disk":        "a list of disks",
		"specs.Disk":          "a disk (size: 10G and so on)",
		"[]specs.Device":      "a list of devices",
		"specs.Device":        "a device (name: NAME)",
		"[]specs.Drive":       "a list of CD drives",
		"specs.Drive":         "a CD drive (image: FILE)",
		"[]specs.NIC":         "a list of NICs",
		"specs.NIC":           "a NIC (bridge: br0 and so on)",
	},
	Synonyms: map[string]string{
		"ram": "memory", "mem": "memory", "vcpus": "cpus", "smp": "cpus", "cores": "cpus", "cmdline": "append",
		"image": "disks: [{image: FILE}]", "size": "disks: [{size: SIZE}]",
		"network": "nics: [{bridge: BRIDGE}]", "net": "nics: [{bridge: BRIDGE}]", "bridge": "nics: [{bridge: BRIDGE}]",
		"shutdown-timeout": "shutdown-timeout` in `/etc/vmctl/vmctl.yaml", // not a spec field, so the hint points to the host's configuration file
	},
	NeedsValue: map[string]string{"vlan": "give its number, or 0 for an untagged NIC"},
	Aliases: map[string]string{
		"anti_affinity": "apart_from", "activity_log": "hot_set", "failback_delay": "settle_seconds", "hang_timeout": "silence_seconds",
		"replica-pool": "replica_pool", "tag": "vlan", "macaddr": "mac", "hwaddr": "mac", "trunks": "trunk",
		"dhcp-server": "dhcp_server", "any-address": "any_address", "host-access": "host_access", "allow-in": "allow_in", "allow-out": "allow_out",
	},
	Forms: map[string]parse.Form{
		"io_read": parse.RateForm, "io_write": parse.RateForm, "net_rate": parse.RateForm, "resync_rate": parse.RateForm,
		"after": parse.ListForm, "apart_from": parse.ListForm, "host_labels": parse.ListForm, "boot": parse.ListForm, "dns": parse.ListForm,
		"gateway": parse.CommaTextForm, "trunk": parse.CommaTextForm, "mac": parse.MACForm,
	},
}

// SpecErrorHints returns the wording of parse errors, for a document that embeds a spec.
func SpecErrorHints() parse.ErrorHints {
	return parse.ErrorHints{
		StructNames:         maps.Clone(specTerms.StructNames),
		ExpectedValueByType: maps.Clone(specTerms.ExpectedValueByType),
		Synonyms:            specTerms.Synonyms,
		NeedsValue:          specTerms.NeedsValue,
		Aliases:             specTerms.Aliases,
		Forms:               maps.Clone(specTerms.Forms),
	}
}

func parseError(name string, err error) error {
	var problems parse.Problems
	if errors.As(err, &problems) {
		return &SpecError{Name: name, Problems: Problems(problems)}
	}
	return &SpecError{Name: name, Problems: Problems{{Text: err.Error()}}}
}

// PatchSpec applies patch, a partial spec in YAML or JSON, to s. Lists are replaced rather than
// merged. The result still needs WithDefaults and ValidateChange.
func PatchSpec(s Spec, patch []byte) (Spec, error) {
	if len(patch) > maxSpecSize {
		return Spec{}, &SpecError{Name: s.Name, Problems: Problems{{Text: "the change is too large"}}}
	}
	unshare(reflect.ValueOf(&s).Elem()) // the decoder writes through pointers and into maps
	if err := parse.DecodeYAML(patch, &s, specTerms); err != nil && !errors.Is(err, parse.ErrEmpty) {
		return Spec{}, parseError(s.Name, err)
	}
	if problems := zeroValueProblems(patch); problems != nil {
		return Spec{}, &SpecError{Name: s.Name, Problems: problems}
	}
	return s, nil
}

// unshare replaces everything that v refers to by a copy. It uses reflection so that a new field of a
// spec needs no code here.
func unshare(v reflect.Value) {
	if v.IsZero() {
		return
	}
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			unshare(v.Field(i))
		}
	case reflect.Pointer:
		target := reflect.New(v.Type().Elem())
		target.Elem().Set(v.Elem())
		v.Set(target)
		unshare(target.Elem())
	case reflect.Slice:
		v.Set(reflect.AppendSlice(reflect.MakeSlice(v.Type(), 0, v.Len()), v))
		for i := range v.Len() {
			unshare(v.Index(i))
		}
	case reflect.Map:
		entries := reflect.MakeMap(v.Type())
		for key, value := range v.Seq2() {
			entries.SetMapIndex(key, value)
		}
		v.Set(entries)
	}
}

// nonZeroFields maps the spec fields that must not be set to 0, by section, to their defaults. An
// explicit 0 cannot be distinguished from an unset field and would silently select the default.
var nonZeroFields = map[string]map[string]string{
	"":           {"cpus": "1", "queues": "one for each vCPU", "memory": defaultMemory.String()},
	"protection": {"interval_seconds": formatNumber(defaultInterval), "latency_seconds": formatNumber(defaultLatency)},
	"restart": {
		"attempts": formatNumber(defaultRestartAttempts), "window_seconds": formatNumber(defaultRestartWindow),
		"backoff_seconds": formatNumber(defaultRestartBackoff), "silence_seconds": formatNumber(defaultSilence), "hang_timeout": formatNumber(defaultSilence),
	},
	"recovery": {
		"attempts": formatNumber(defaultStartAttempts), "backoff_seconds": formatNumber(defaultStartBackoff), "settle_seconds": formatNumber(defaultSettle),
		"failback_delay": formatNumber(defaultSettle),
	},
}

func formatNumber(n float64) string { return strconv.FormatFloat(n, 'g', -1, 64) }

// zeroValueProblems returns a problem for each explicit 0 in a spec, or a partial spec, that would
// select a default.
func zeroValueProblems(data []byte) (problems Problems) {
	top, err := parse.OnlyDocument(data)
	if err != nil {
		return nil // the decoder reports syntax errors
	}
	for section, fields := range nonZeroFields {
		mapping, prefix := top, ""
		if section != "" {
			mapping, prefix = top.Field(section), section+" "
		}
		for name, defaultValue := range fields {
			if value := mapping.Field(name).Root(); isZeroScalar(value) {
				problems = append(problems, parse.Problem{
					Place: parse.Line(value.Line), Field: strings.TrimPrefix(section+"."+name, "."),
					Text: fmt.Sprintf("%s%s%s: use more than 0; %s is the default", prefix, name, flagSuffix(name), defaultValue),
				})
			}
		}
	}
	for _, d := range top.Field("disks").Items() {
		if value := d.Field("size").Root(); isZeroScalar(value) {
			problems = append(problems, parse.Problem{
				Place: parse.Line(value.Line), Field: "disks.size", Text: "a disk's size: use more than 0; leave it out to use the size of the image",
			})
		}
	}
	slices.SortFunc(problems, func(a, b parse.Problem) int { return strings.Compare(a.String(), b.String()) })
	return problems
}

// EmbeddedSpec returns the spec in the JSON output of `vm show`, or else the document itself.
func EmbeddedSpec(d parse.Document) (spec parse.Document, isEmbedded bool) {
	if spec := d.Field("spec"); spec.Root().Kind == yaml.MappingNode && d.Field("uuid").Root().Value != "" {
		return spec, true
	}
	return d, false
}

// isZeroScalar reports whether a YAML value is a number, duration or size of zero.
func isZeroScalar(value *yaml.Node) bool {
	if value.Kind != yaml.ScalarNode {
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
