package cli

import "strings"

// awsProfile holds the settings of one AWS profile, keyed by lower-case name.
type awsProfile map[string]string

// unnamedProfile is the profile that holds the lines before the first section header, as in a file
// of shell variables.
const unnamedProfile = ""

// parseAWSProfiles parses an AWS credentials file, or a config file if isConfig is set. In a config
// file, only the sections "[default]" and "[profile NAME]" are profiles.
func parseAWSProfiles(text string, isConfig bool) map[string]awsProfile {
	profiles := map[string]awsProfile{}
	name, isProfile := unnamedProfile, !isConfig
	nestedBelow := -1 // indentation of the last key without a value, such as "s3 ="; lines indented further are skipped
	for raw := range strings.Lines(text) {
		line := strings.TrimSpace(raw)
		indent := len(raw) - len(strings.TrimLeft(raw, " \t"))
		if line == "" || line[0] == '#' || line[0] == ';' || nestedBelow >= 0 && indent > nestedBelow {
			continue
		}
		nestedBelow = -1
		if line[0] == '[' {
			if name, isProfile = parseAWSSection(line, isConfig); isProfile && profiles[name] == nil {
				profiles[name] = awsProfile{}
			}
			continue
		}
		line = strings.TrimPrefix(line, "export ")
		i := strings.IndexAny(line, "=:")
		if i < 0 {
			continue
		}
		key, value := strings.ToLower(strings.TrimSpace(line[:i])), strings.TrimSpace(line[i+1:])
		if value == "" {
			nestedBelow = indent
		}
		if isProfile {
			if profiles[name] == nil {
				profiles[name] = awsProfile{}
			}
			profiles[name][key] = strings.Trim(value, `"'`)
		}
	}
	return profiles
}

// parseAWSSection returns the name in a section header and reports whether the section is a
// profile.
func parseAWSSection(line string, isConfig bool) (string, bool) {
	header, _, closed := strings.Cut(line[1:], "]")
	words := strings.Fields(header)
	switch {
	case !closed || len(words) == 0:
		return "", false
	case len(words) > 1 && words[0] == "profile":
		name := strings.Trim(strings.Join(words[1:], " "), `"'`)
		return name, name != unnamedProfile
	case len(words) > 1 && (words[0] == "sso-session" || words[0] == "services"):
		return "", false
	}
	name := strings.Join(words, " ")
	return name, !isConfig || name == "default"
}
