package packages

import (
	"fmt"
	"regexp"
	"strings"
	"time"
)

var (
	taggedPattern   = regexp.MustCompile(`^v?(\d+\.\d+(?:\.\d+)*)(?:-?((?:alpha|beta|rc)[.\d]*))?(?:-(\d+)-g([0-9a-f]+))?(-dirty)?$`)
	untaggedPattern = regexp.MustCompile(`^([0-9a-f]{7,40})(-dirty)?$`)
)

// packageVersion converts the output of `git describe` into a version that both dpkg and rpm sort
// correctly: a release candidate before its release, and later commits after the release. In a
// repository without tags, versions sort by commit time.
func packageVersion(gitDescription string, commitTime time.Time) (string, error) {
	if m := taggedPattern.FindStringSubmatch(gitDescription); m != nil {
		version := m[1]
		if m[2] != "" {
			version += "~" + m[2]
		}
		var extra []string
		if m[3] != "" {
			extra = append(extra, m[3], "g"+m[4])
		}
		if m[5] != "" {
			extra = append(extra, "dirty")
		}
		if len(extra) > 0 {
			version += "+" + strings.Join(extra, ".")
		}
		return version, nil
	}
	if m := untaggedPattern.FindStringSubmatch(gitDescription); m != nil {
		return "0.0.0+" + commitTime.UTC().Format("20060102150405") + ".g" + m[1] + strings.Replace(m[2], "-", ".", 1), nil
	}
	return "", fmt.Errorf("%q is not a valid package version: use a version such as 1.2.3 or v1.2.3-rc1", gitDescription)
}
