package web

import (
	"bytes"
	"compress/gzip"
	"embed"
	"io"
	"net/http"
	"path"
	"strings"
)

//go:embed pages
var pages embed.FS

// contentTypes replaces the host's MIME table, which may be wrong or incomplete. Browsers refuse to
// run a JavaScript module that is served with the wrong type.
var contentTypes = map[string]string{
	".html": "text/html; charset=utf-8", ".css": "text/css; charset=utf-8", ".svg": "image/svg+xml",
	".js": "text/javascript; charset=utf-8", ".mjs": "text/javascript; charset=utf-8",
}

// serveStatic serves an embedded file. Vendored libraries are embedded gzip-compressed.
func serveStatic(w http.ResponseWriter, r *http.Request) {
	name := path.Join("pages", r.URL.Path)
	if r.URL.Path == "/" {
		name = "pages/index.html"
	}
	content, err := pages.ReadFile(name)
	compressed := err != nil
	if compressed {
		content, err = pages.ReadFile(name + ".gz")
	}
	contentType, known := contentTypes[path.Ext(name)]
	if err != nil || !known || r.Method != http.MethodGet && r.Method != http.MethodHead {
		http.NotFound(w, r)
		return
	}
	w.Header().Set("Content-Type", contentType)
	var body io.Reader = bytes.NewReader(content)
	if compressed && strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
		w.Header().Set("Content-Encoding", "gzip")
	} else if compressed {
		if body, err = gzip.NewReader(body); err != nil {
			http.Error(w, "unpack "+name+": "+err.Error(), http.StatusInternalServerError)
			return
		}
	}
	_, _ = io.Copy(w, body) // a write error cannot be reported to the client
}
