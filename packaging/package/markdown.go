package packages

import (
	"cmp"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// stageDocs copies the docs tree and the documents that it refers to into the staging directory in
// their source layout, so that links between them keep working. A link to a file that is not
// packaged is replaced by its text.
func stageDocs(root, stage string) error {
	files := []string{"README.md", "CHANGELOG.md", "SECURITY.md", "ha/DESIGN.md"}
	var dirs []string
	err := fs.WalkDir(os.DirFS(root), "docs", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir():
			dirs = append(dirs, name)
		case !strings.HasPrefix(entry.Name(), "."): // skips editors' swap files
			files = append(files, name)
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("list the documentation files: %w", err)
	}
	// Set the modes explicitly, regardless of the umask, because nfpm copies them into the
	// packages.
	for _, name := range slices.Concat(dirs, []string{"ha"}) {
		to := filepath.Join(stage, name)
		if err := cmp.Or(os.MkdirAll(to, 0o755), os.Chmod(to, 0o755)); err != nil {
			return fmt.Errorf("create a documentation directory: %w", err)
		}
	}
	packaged := slices.Concat(files, dirs, []string{"LICENSE"})
	for _, name := range files {
		data, err := os.ReadFile(filepath.Join(root, name))
		if err != nil {
			return fmt.Errorf("copy a documentation file: %w", err)
		}
		if path.Ext(name) == ".md" {
			data = []byte(stripUnpackagedLinks(string(data), path.Dir(name), packaged))
		}
		to := filepath.Join(stage, name)
		if err := cmp.Or(os.WriteFile(to, data, 0o644), os.Chmod(to, 0o644)); err != nil {
			return fmt.Errorf("copy a documentation file: %w", err)
		}
	}
	return nil
}

// codeOrLink matches Markdown links. It also matches code, so that text inside code is not mistaken
// for a link.
var codeOrLink = regexp.MustCompile("(?sm)^ *```.*?^ *```|`[^`]+`|!?\\[((?:[^\\[\\]`]|`[^`]*`)*)\\]\\(([^()\\s]+)\\)")

// stripUnpackagedLinks replaces each link to a file that is not in packaged with the link's text.
// dir is the directory of the document.
func stripUnpackagedLinks(text, dir string, packaged []string) string {
	return codeOrLink.ReplaceAllStringFunc(text, func(match string) string {
		link := codeOrLink.FindStringSubmatch(match)
		target, _, _ := strings.Cut(link[2], "#")
		if target == "" || strings.Contains(target, ":") || slices.Contains(packaged, path.Join(dir, target)) {
			return match
		}
		return link[1]
	})
}
