package packages

import (
	"fmt"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// stageDocs copies README.md, CHANGELOG.md and docs/*.md to the staging directory in their source
// layout, so that links between them keep working. A link to a file that is not packaged is
// replaced by its text.
func stageDocs(root, stage string) error {
	names := []string{"README.md", "CHANGELOG.md"}
	found, err := filepath.Glob(filepath.Join(root, "docs", "*.md"))
	if err != nil {
		return fmt.Errorf("list the documentation files: %w", err)
	}
	for _, name := range found {
		names = append(names, "docs/"+filepath.Base(name))
	}
	// Set the modes explicitly, regardless of the umask, because nfpm copies them into the
	// packages.
	docs := filepath.Join(stage, "docs")
	if err := os.MkdirAll(docs, 0o755); err != nil {
		return fmt.Errorf("create the documentation directory: %w", err)
	}
	if err := os.Chmod(docs, 0o755); err != nil {
		return fmt.Errorf("create the documentation directory: %w", err)
	}
	packaged := slices.Concat(names, []string{"LICENSE", "docs"})
	for _, name := range names {
		text, err := os.ReadFile(filepath.Join(root, name))
		if err != nil {
			return fmt.Errorf("copy a documentation file: %w", err)
		}
		to := filepath.Join(stage, name)
		if err := os.WriteFile(to, []byte(stripUnpackagedLinks(string(text), path.Dir(name), packaged)), 0o644); err != nil {
			return fmt.Errorf("copy a documentation file: %w", err)
		}
		if err := os.Chmod(to, 0o644); err != nil {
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
