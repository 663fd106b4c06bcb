package version

import (
	"os"
	"regexp"
	"runtime/debug"
	"strings"
	"testing"
)

func TestOf(t *testing.T) {
	stamped := func(modified string) Commit {
		return stampedCommit([]debug.BuildSetting{
			{Key: "vcs.revision", Value: "abc1234567890"}, {Key: "vcs.time", Value: "2026-02-03T05:05:06+01:00"}, {Key: "vcs.modified", Value: modified},
		})
	}
	for _, test := range []struct {
		file   string
		commit Commit
		want   string
	}{
		{"0.4.0\n", stamped("false"), "0.4.0"},
		{"0.4.0\n", stamped("true"), "0.4.0+dev.20260203040506.gabc12345.dirty"},
		{"0.4.0\n", Commit{}, "0.4.0"},
		{"0.3.0+dev\n", stamped("false"), "0.3.0+dev.20260203040506.gabc12345"},
		{"0.3.0+dev\n", stamped("true"), "0.3.0+dev.20260203040506.gabc12345.dirty"},
		{"0.3.0+dev\n", Commit{}, "0.3.0+dev"},
	} {
		if got := Of(test.file, test.commit); got != test.want {
			t.Errorf("%q at %+v: got %s, want %s", test.file, test.commit, got, test.want)
		}
	}
}

// TestChangelogAgrees checks that VERSION names the changelog's latest release, and ends in "+dev"
// exactly if the changelog has unreleased changes.
func TestChangelogAgrees(t *testing.T) {
	changelog, err := os.ReadFile("../../CHANGELOG.md")
	if err != nil {
		t.Fatal(err)
	}
	headings := regexp.MustCompile(`(?m)^## (.*)$`).FindAllStringSubmatch(string(changelog), 2)
	if len(headings) < 2 {
		t.Fatalf("the changelog has the releases %q", headings)
	}
	want := headings[0][1]
	if want == "Unreleased" {
		want = headings[1][1] + "+dev"
	}
	if got := strings.TrimSpace(file); got != want {
		t.Errorf("VERSION is %s, but the changelog describes %s", got, want)
	}
}
