package vm

import (
	"errors"
	"maps"
	"slices"

	"go.yaml.in/yaml/v3"

	"vmctl/vm/parse"
)

// PatchSpec applies patch, a partial spec in YAML or JSON, to s. Lists are replaced rather than
// merged. The result still needs WithDefaults and Validate.
func PatchSpec(s Spec, patch []byte) (Spec, error) {
	if len(patch) > maxSpecSize {
		return Spec{}, &SpecError{Name: s.Name, Problems: []string{"the change is too large"}}
	}
	s.Disks, s.NICs, s.CloudInit = slices.Clone(s.Disks), slices.Clone(s.NICs), s.CloudInit.Clone()
	s.Labels = maps.Clone(s.Labels)
	for _, b := range []**bool{&s.PVPanic, &s.RNG, &s.GuestAgent, &s.Standby, &s.SecureBoot, &s.TPM, &s.Tablet, &s.Hotplug, &s.Vhost} {
		if *b != nil { // copy the value, or the decoder would modify the caller's spec
			value := **b
			*b = &value
		}
	}
	var fields map[string]yaml.Node
	if err := parse.UnmarshalUntrustedYAML(patch, &fields); err == nil {
		// Clear each list that the patch sets, or the YAML decoder would overwrite the existing
		// list in place.
		if _, ok := fields["disks"]; ok {
			s.Disks = nil
		}
		if _, ok := fields["nics"]; ok {
			s.NICs = nil
		}
		if _, ok := fields["cdroms"]; ok {
			s.CDROMs = nil
		}
		if _, ok := fields["devices"]; ok {
			s.Devices = nil
		}
		if _, ok := fields["boot"]; ok {
			s.Boot = nil
		}
		if hasYAMLKey(fields["recovery"], "apart_from") {
			s.Recovery.ApartFrom = nil
		}
		if hasYAMLKey(fields["recovery"], "after") {
			s.Recovery.After = nil
		}
	}
	if c := s.CloudInit; c != nil {
		for key, list := range map[string]*[]string{"ssh_keys": &c.SSHKeys, "ip": &c.IP, "dns": &c.DNS} {
			if hasYAMLKey(fields["cloud_init"], key) {
				*list = nil
			}
		}
	}
	if err := parse.DecodeYAML(patch, &s, specTerms); err != nil && !errors.Is(err, parse.ErrEmpty) {
		return Spec{}, parseError(s.Name, err)
	}
	if problems := zeroValueProblems(patch); problems != nil {
		return Spec{}, &SpecError{Name: s.Name, Problems: problems}
	}
	return s, nil
}

// hasYAMLKey reports whether a YAML mapping contains key.
func hasYAMLKey(mapping yaml.Node, key string) bool {
	for i := 0; mapping.Kind == yaml.MappingNode && i+1 < len(mapping.Content); i += 2 {
		if mapping.Content[i].Value == key {
			return true
		}
	}
	return false
}
