package packages

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

func TestStripUnpackagedLinks(t *testing.T) {
	packaged := []string{"README.md", "LICENSE", "docs", "docs/guests.md"}
	for _, test := range []struct{ dir, text, want string }{
		{".", "[how](DESIGN.md) [all](docs) [guests](docs/guests.md#disks)", "how [all](docs) [guests](docs/guests.md#disks)"},
		{"docs", "[home](../README.md) [how](../DESIGN.md#4) [here](#here) [`vm`](guests.md)", "[home](../README.md) how [here](#here) [`vm`](guests.md)"},
		{"docs", "[`Step`](../ha/core.go) [out](https://example.org/x.md) ![a picture](a.png)", "`Step` [out](https://example.org/x.md) a picture"},
		{"docs", "`[a](b)`\n```\n[a](b)\n```\n[a](b)", "`[a](b)`\n```\n[a](b)\n```\na"},
	} {
		if got := stripUnpackagedLinks(test.text, test.dir, packaged); got != test.want {
			t.Errorf("%q became %q, want %q", test.text, got, test.want)
		}
	}
}

// TestPackagedDocLinks proves that every relative link in the packaged documentation points to a
// packaged file.
func TestPackagedDocLinks(t *testing.T) {
	link := regexp.MustCompile(`\]\(([^()\s#]+)`)
	code := regexp.MustCompile("(?sm)^ *```.*?^ *```")
	pages := 0
	err := filepath.WalkDir(filepath.Join(sharedBuild(t).tree, "usr/share/doc/vmctl"), func(page string, _ fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(page) != ".md" {
			return err
		}
		pages++
		text, err := os.ReadFile(page)
		for _, to := range link.FindAllStringSubmatch(code.ReplaceAllString(string(text), ""), -1) {
			if _, err := os.Stat(filepath.Join(filepath.Dir(page), to[1])); err != nil && !strings.Contains(to[1], ":") {
				t.Errorf("%s leads to %s, which is not packed", filepath.Base(page), to[1])
			}
		}
		return err
	})
	if err != nil || pages < 2 {
		t.Errorf("%d pages: %v", pages, err)
	}
}
