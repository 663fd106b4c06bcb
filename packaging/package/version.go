package packages

import (
	"fmt"
	"regexp"
	"strings"
)

// versionPattern matches a release or a candidate, followed by the suffix of package version or by that of `git describe`.
var versionPattern = regexp.MustCompile(`^v?(\d+\.\d+(?:\.\d+)*)(?:-?((?:alpha|beta|rc)[.\d]*))?` +
	`(?:\+(dev(?:\.[0-9a-z]+)*)|(?:-(\d+)-g([0-9a-f]+))?(-dirty)?)$`)

// packageVersion converts a program's version into one that both dpkg and rpm sort correctly: a
// release candidate before its release, and later commits after the release.
func packageVersion(program string) (string, error) {
	m := versionPattern.FindStringSubmatch(program)
	if m == nil {
		return "", fmt.Errorf("%q is not a valid package version: use a version such as 1.2.3 or v1.2.3-rc1", program)
	}
	version, candidate, dev, commits, hash, dirty := m[1], m[2], m[3], m[4], m[5], m[6]
	if candidate != "" {
		version += "~" + candidate
	}
	var extra []string
	if dev != "" {
		extra = append(extra, dev)
	}
	if commits != "" {
		extra = append(extra, commits, "g"+hash)
	}
	if dirty != "" {
		extra = append(extra, "dirty")
	}
	if len(extra) > 0 {
		version += "+" + strings.Join(extra, ".")
	}
	return version, nil
}
