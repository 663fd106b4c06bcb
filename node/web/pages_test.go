package web

import (
	"io/fs"
	"net/http"
	"path"
	"regexp"
	"strings"
	"testing"
)

// sources returns the console's files, except vendored ones, by URL path.
func sources(t *testing.T) map[string]string {
	all := map[string]string{}
	must(t, fs.WalkDir(pages, "pages", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() || strings.HasPrefix(name, "pages/vendor/") {
			return err
		}
		content, err := pages.ReadFile(name)
		all[strings.TrimPrefix(name, "pages")] = string(content)
		return err
	}))
	return all
}

func TestReferencedAssetsAreServed(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	loads, found := regexp.MustCompile(`(?:from '|import\('|<link [^>]*href="|src=")([\w./]+\.\w+)['"]`), 0
	for name, source := range sources(t) {
		for _, load := range loads.FindAllStringSubmatch(source, -1) {
			to := path.Join("/", load[1])
			if strings.HasPrefix(load[1], ".") {
				to = path.Join(path.Dir(name), load[1])
			}
			s.want(http.StatusOK, "HEAD "+to, "", nil)
			found++
		}
	}
	if found < 100 {
		t.Errorf("found only %d asset references", found)
	}
	for _, call := range []string{"GET /lib/", "GET /vendor/htm/htm.mjs.gz", "GET /..%2Fpages.go", "POST /main.js"} {
		s.want(http.StatusNotFound, call, "", nil)
	}
	plain, header := s.want(http.StatusOK, "GET /vendor/htm/htm.mjs", "", nil)
	if !strings.Contains(plain, "export default") || !strings.HasPrefix(header.Get("Content-Type"), "text/javascript") {
		t.Errorf("uncompressed library: %v %.40q", header, plain)
	}
	compressed, header := s.want(http.StatusOK, "GET /vendor/htm/htm.mjs", "", http.Header{"Accept-Encoding": {"br, gzip"}})
	if len(compressed) >= len(plain) || header.Get("Content-Encoding") != "gzip" {
		t.Errorf("compressed library: %v", header)
	}
}

func TestPagesNeverRenderTextAsHTML(t *testing.T) {
	markup := regexp.MustCompile(`(?i)innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser|\beval\(`)
	for name, source := range sources(t) {
		if found := markup.FindString(source); found != "" {
			t.Errorf("%s has %s", name, found)
		}
	}
}

func TestUIStringsMatchWordsJS(t *testing.T) {
	all, used := sources(t), map[string]bool{}
	_, words, _ := strings.Cut(all["/words.js"], "export const t = {")
	// Strip string literals and nested objects, leaving only the keys.
	words = regexp.MustCompile(`{[^{}]*}`).ReplaceAllString(regexp.MustCompile("(?m)^ *//.*|'[^'\n]*'|`[^\n]*?`").ReplaceAllString(words, ""), "")
	words = regexp.MustCompile(`{[^{}]*}`).ReplaceAllString(words, "")
	known := map[string]bool{}
	for _, word := range regexp.MustCompile(`\s(\w+): `).FindAllStringSubmatch(words, -1) {
		if known[word[1]] {
			t.Errorf("words.js has %s twice", word[1])
		}
		known[word[1]] = true
	}
	for name, source := range all {
		for _, word := range regexp.MustCompile(`\bt\.(\w+)`).FindAllStringSubmatch(source, -1) {
			if used[word[1]] = true; !known[word[1]] {
				t.Errorf("%s uses %s, which words.js lacks", name, word[0])
			}
		}
	}
	for word := range known {
		if !used[word] {
			t.Errorf("no page uses %s", word)
		}
	}
}
