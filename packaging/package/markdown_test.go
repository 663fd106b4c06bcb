package packages

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"testing/fstest"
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

// TestStageDocs proves that subdirectories and images are staged, that only Markdown files are
// rewritten, and that the modes do not depend on the umask.
func TestStageDocs(t *testing.T) {
	const image = "\x89PNG[not](a-link)"
	root, stage := t.TempDir(), t.TempDir()
	err := os.CopyFS(root, fstest.MapFS{
		"README.md":             {Data: []byte("![console](docs/images/a.png) [guides](docs/guides) [code](main.go)")},
		"CHANGELOG.md":          {},
		"SECURITY.md":           {},
		"ha/DESIGN.md":          {Data: []byte("[guide](../docs/guides/a.md) [code](core.go)")},
		"docs/guides/a.md":      {Data: []byte("[home](../../README.md) [design](../../ha/DESIGN.md) [code](../../ha/core.go)")},
		"docs/guides/.a.md.swp": {},
		"docs/images/a.png":     {Data: []byte(image)},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer syscall.Umask(syscall.Umask(0o077))
	if err := stageDocs(root, stage); err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]string{
		"README.md":         "![console](docs/images/a.png) [guides](docs/guides) code",
		"docs/guides/a.md":  "[home](../../README.md) [design](../../ha/DESIGN.md) code",
		"ha/DESIGN.md":      "[guide](../docs/guides/a.md) code",
		"docs/images/a.png": image,
	} {
		if got, err := os.ReadFile(filepath.Join(stage, name)); err != nil || string(got) != want {
			t.Errorf("%s: got %q, %v; want %q", name, got, err, want)
		}
	}
	modes := map[string]string{}
	err = fs.WalkDir(os.DirFS(stage), ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || name == "." {
			return err
		}
		info, err := entry.Info()
		if err == nil {
			modes[name] = info.Mode().String()
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	const dir, file = "drwxr-xr-x", "-rw-r--r--"
	compareFiles(t, "stage", modes, map[string]string{
		"README.md": file, "CHANGELOG.md": file, "docs": dir, "docs/guides": dir, "docs/guides/a.md": file, "docs/images": dir, "docs/images/a.png": file,
		"SECURITY.md": file, "ha": dir, "ha/DESIGN.md": file,
	})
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
				t.Errorf("%s links to %s, which is not packaged", filepath.Base(page), to[1])
			}
		}
		return err
	})
	if err != nil || pages < 2 {
		t.Errorf("%d pages: %v", pages, err)
	}
}
