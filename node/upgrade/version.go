package upgrade

import (
	"cmp"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

var versionPattern = regexp.MustCompile(`^v?(\d{1,3})\.(\d{1,3})\.(\d{1,6})(?:-(alpha|beta|rc)\.?(\d{0,3}))?(\+dev(?:\.[0-9a-z]{1,20}){0,3})?$`)

type version struct {
	numbers []int  // major, minor, patch, maturity, candidate
	dev     string // sorts by the time of the commit
}

func parseVersion(text string) (version, error) {
	m := versionPattern.FindStringSubmatch(text)
	if m == nil {
		return version{}, fmt.Errorf("%.70q is not a version such as 1.2.3 or 1.2.3-rc1", text)
	}
	number := func(i int) int { n, _ := strconv.Atoi(m[i]); return n }
	maturity := slices.Index([]string{"alpha", "beta", "rc", ""}, m[4])
	return version{[]int{number(1), number(2), number(3), maturity, number(5)}, m[6]}, nil
}

func (v version) compare(other version) int {
	return cmp.Or(slices.Compare(v.numbers, other.numbers), cmp.Compare(v.dev, other.dev))
}

// NormalizeVersion accepts the version of a program, a tag or a package, and returns the program's.
func NormalizeVersion(text string) (string, error) {
	text = strings.Replace(text, "~", "-", 1)
	_, err := parseVersion(text)
	return strings.TrimPrefix(text, "v"), err
}

// HasReached reports whether a running version is that of a stage, or a later one.
func HasReached(running, stage string) bool {
	have, err := parseVersion(running)
	want, stageErr := parseVersion(strings.Replace(stage, "*", "0-alpha", 1))
	return err == nil && stageErr == nil && have.compare(want) >= 0
}

// HasPassed reports whether the installation of a stage would be a downgrade.
func HasPassed(running, stage string) bool {
	isOfStage, _ := path.Match(stage, strings.TrimPrefix(running, "v"))
	return HasReached(running, stage) && !isOfStage
}

// Stages returns the versions that all hosts install in turn, because a release works only with its neighbours. One
// on the way is a pattern such as 0.5.*, for its newest patch. An empty target means the newest running version.
func Stages(running []string, to string) (stages []string, _ error) {
	if to == "" {
		for _, text := range running {
			if !HasReached(to, text) {
				to = strings.TrimPrefix(text, "v")
			}
		}
	}
	target, err := parseVersion(to)
	if err != nil {
		return nil, err
	}
	oldest := target
	for _, text := range running {
		switch v, err := parseVersion(text); {
		case err != nil:
			return nil, fmt.Errorf("a host's version is unknown: %w", err)
		case v.compare(target) > 0:
			return nil, fmt.Errorf("a host runs %s, and %s may not open its data", text, to)
		case v.compare(oldest) < 0:
			oldest = v
		}
	}
	major, minor := target.numbers[0], target.numbers[1]
	if from := oldest.numbers[0]; from < major && (from+1 < major || minor > 0) {
		return nil, fmt.Errorf("%s is too far ahead: upgrade to the last release of %d.x, and then to %d.0.0", to, from, from+1)
	}
	for next := oldest.numbers[1] + 1; next < minor; next++ {
		stages = append(stages, fmt.Sprintf("%d.%d.*", major, next))
	}
	return append(stages, to), nil
}

// ReleasesAhead counts the releases from a running version to a target, without patch releases. A build between two releases
// counts as the later one.
func ReleasesAhead(running, to string) int {
	have, haveErr := parseVersion(running)
	want, wantErr := parseVersion(to)
	if haveErr != nil || wantErr != nil { // Stages reports that
		return 0
	}
	if want.numbers[0] > have.numbers[0] {
		return 1 + want.release()
	}
	return max(0, want.release()-have.release())
}

func (v version) release() int {
	if v.dev != "" {
		return v.numbers[1] + 1
	}
	return v.numbers[1]
}
