package repository

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
)

// maxRemoteFileSize limits one upload or download. It is larger than any file of a repository.
const maxRemoteFileSize = 64 << 20

// NewBackendHandler returns an HTTP handler that serves backend to a RemoteBackend on another host.
func NewBackendHandler(backend Backend) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		name := strings.TrimPrefix(r.URL.Path, "/")
		var err error
		switch {
		case r.Method == http.MethodPut:
			var data []byte
			if data, err = io.ReadAll(http.MaxBytesReader(w, r.Body, maxRemoteFileSize)); err == nil {
				err = backend.Put(r.Context(), name, data)
			}
		case r.Method == http.MethodDelete:
			err = backend.Remove(r.Context(), name)
		case r.URL.Query().Get("list") != "":
			serveList(w, r, backend, name)
			return
		default:
			serveGet(w, r, backend, name)
			return
		}
		if err != nil {
			writeHTTPError(w, err)
		}
	})
}

func writeHTTPError(w http.ResponseWriter, err error) {
	for status, known := range errorsByStatus {
		if errors.Is(err, known) {
			http.Error(w, err.Error(), status)
			return
		}
	}
	http.Error(w, err.Error(), http.StatusInternalServerError)
}

func serveGet(w http.ResponseWriter, r *http.Request, backend Backend, name string) {
	offset, err := strconv.ParseInt(r.URL.Query().Get("offset"), 10, 64)
	length, bad := strconv.ParseInt(r.URL.Query().Get("length"), 10, 64)
	if err = errors.Join(err, bad); err != nil || offset < 0 || length < 0 {
		http.Error(w, fmt.Sprintf("invalid range of %d bytes at offset %d: %v", length, offset, err), http.StatusBadRequest)
		return
	}
	data, err := backend.Get(r.Context(), name, offset, min(length, maxRemoteFileSize))
	if err != nil {
		writeHTTPError(w, err)
		return
	}
	w.Header().Set("Content-Length", strconv.Itoa(len(data)))
	_, _ = w.Write(data)
}

// serveList writes one line per file, and then a line with an empty name to mark the end.
func serveList(w http.ResponseWriter, r *http.Request, backend Backend, prefix string) {
	out, begun := bufio.NewWriter(w), false
	err := backend.List(r.Context(), prefix, func(name string, size int64) error {
		begun = true
		_, err := fmt.Fprintf(out, "%d %s\n", size, name)
		return err
	})
	if err != nil {
		if !begun {
			writeHTTPError(w, err)
		}
		return // the client notices the missing end marker
	}
	_, _ = fmt.Fprint(out, "0 \n")
	_ = out.Flush()
}
