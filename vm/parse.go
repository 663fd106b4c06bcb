package vm

import (
	"errors"
	"fmt"
	"maps"

	"vmctl/vm/parse"
)

const maxSpecSize = parse.MaxFileSize

// ParseSpec parses a spec file, which must be a single YAML document without unknown fields. It
// neither fills in defaults nor checks values; see WithDefaults and Validate. The error is a
// *SpecError that lists every problem with its line number.
func ParseSpec(data []byte) (Spec, error) {
	var s Spec
	if len(data) > maxSpecSize {
		return Spec{}, &SpecError{Problems: []string{fmt.Sprintf("the file is larger than %v", Size(maxSpecSize))}}
	}
	data = parse.NormalizeText(data)
	if err := parse.DecodeYAML(data, &s, specTerms); err != nil {
		return Spec{}, parseError(s.Name, err)
	}
	if problems := zeroValueProblems(data); problems != nil {
		return Spec{}, &SpecError{Name: s.Name, Problems: problems}
	}
	return s, nil
}

// specTerms holds the user-facing names of a spec's parts for parse errors. Both maps are
// keyed by Go type name.
var specTerms = parse.ErrorHints{
	StructNames: map[string]string{
		"Spec": "a guest", "Disk": "a disk", "NIC": "a nic", "Drive": "a cdrom", "Device": "a device", "Limits": "limits", "Protection": "protection", "Restart": "restart", "Recovery": "recovery", "CloudInit": "cloud_init",
	},
	ExpectedValueByType: map[string]string{
		"vm.Spec": "a guest (name: NAME and so on)", "vm.Protection": "a mapping (level: resume and so on)", "vm.Restart": "a mapping (policy: always and so on)",
		"vm.Recovery": "a mapping (action: resume and so on)", "[]vm.Disk": "a list of disks", "vm.Disk": "a disk (size: 10G and so on)",
		"[]vm.Device": "a list of devices", "vm.Device": "a device (name: NAME)",
		"vm.Limits": "a mapping (cpu: 1.5 and so on)", "[]vm.Drive": "a list of CD drives", "vm.Drive": "a CD drive (image: FILE)",
		"cloudinit.CloudInit": "a mapping (user: NAME and so on)", "[]vm.NIC": "a list of NICs", "vm.NIC": "a NIC (bridge: br0 and so on)",
	},
	Synonyms: map[string]string{
		"ram": "memory", "mem": "memory", "vcpus": "cpus", "smp": "cpus", "cores": "cpus", "image": "disks: [{image: FILE}]", "size": "disks: [{size: SIZE}]",
		"network": "nics: [{bridge: BRIDGE}]", "net": "nics: [{bridge: BRIDGE}]", "bridge": "nics: [{bridge: BRIDGE}]", "cmdline": "append",
		"shutdown-timeout": "shutdown-timeout` in `/etc/vmctl/vmctl.yaml", // not a spec field, so the hint points to the host's configuration file
	},
}

// SpecErrorHints returns the wording of parse errors, for a document that embeds a spec.
func SpecErrorHints() parse.ErrorHints {
	return parse.ErrorHints{StructNames: maps.Clone(specTerms.StructNames), ExpectedValueByType: maps.Clone(specTerms.ExpectedValueByType), Synonyms: specTerms.Synonyms}
}

func parseError(name string, err error) error {
	var problems parse.Problems
	if errors.As(err, &problems) {
		return &SpecError{Name: name, Problems: problems}
	}
	return &SpecError{Name: name, Problems: []string{err.Error()}}
}
