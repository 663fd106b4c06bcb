package repository

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"vmctl/vm/wait"
)

// RemoteBackend is a Backend on another host, accessed over HTTP.
type RemoteBackend struct {
	client *http.Client
	name   string
}

// NewRemoteBackend returns a backend that reaches the named node's handler through transport.
func NewRemoteBackend(nodeName string, transport http.RoundTripper) *RemoteBackend {
	return &RemoteBackend{&http.Client{Transport: transport}, nodeName}
}

func (p *RemoteBackend) String() string { return "node " + p.name }

// errorsByStatus maps HTTP status codes to the errors that they carry between the hosts.
var errorsByStatus = map[int]error{http.StatusNotFound: ErrNotFound, http.StatusInsufficientStorage: ErrFull, http.StatusBadGateway: ErrUnreachable}

// do sends a request for a file or directory. The caller must close the returned body.
func (p *RemoteBackend) do(ctx context.Context, method, name string, query url.Values, body []byte) (io.ReadCloser, error) {
	to := url.URL{Scheme: "http", Host: "node", Path: "/" + name, RawQuery: query.Encode()}
	request, err := http.NewRequestWithContext(ctx, method, to.String(), bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	response, err := p.client.Do(request)
	if errors.Is(err, io.EOF) { // a stream reader would take io.EOF for the end of the data
		err = io.ErrUnexpectedEOF
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %s does not answer: %w", ErrUnreachable, p, err)
	}
	if response.StatusCode == http.StatusOK {
		return response.Body, nil
	}
	text, _ := io.ReadAll(io.LimitReader(response.Body, 4<<10))
	response.Body.Close()
	if known := errorsByStatus[response.StatusCode]; known != nil {
		return nil, fmt.Errorf("%w on %s: %s", known, p, strings.TrimSpace(string(text)))
	}
	return nil, fmt.Errorf("%s: %s: %s", p, response.Status, strings.TrimSpace(string(text)))
}

// InitLayout does nothing, because the other host creates its own repository.
func (p *RemoteBackend) InitLayout(context.Context, []string) error { return nil }

// Put implements Backend. It then sleeps for as long as the upload took, to leave bandwidth for
// more urgent traffic between the hosts.
func (p *RemoteBackend) Put(ctx context.Context, name string, data []byte) error {
	began := time.Now()
	answer, err := p.do(ctx, http.MethodPut, name, nil, data)
	if err != nil {
		return err
	}
	wait.Sleep(ctx, time.Since(began))
	return answer.Close()
}

// Get implements Backend.
func (p *RemoteBackend) Get(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	query := url.Values{"offset": {strconv.FormatInt(offset, 10)}, "length": {strconv.FormatInt(length, 10)}}
	answer, err := p.do(ctx, http.MethodGet, name, query, nil)
	if err != nil {
		return nil, err
	}
	defer answer.Close()
	data, err := io.ReadAll(io.LimitReader(answer, length+1))
	if err == nil && int64(len(data)) > length {
		err = fmt.Errorf("%s returned more data than requested", p)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: read %s from %s: %w", ErrUnreachable, name, p, err)
	}
	return data, nil
}

// List implements Backend.
func (p *RemoteBackend) List(ctx context.Context, prefix string, each func(name string, size int64) error) error {
	answer, err := p.do(ctx, http.MethodGet, prefix, url.Values{"list": {"true"}}, nil)
	if err != nil {
		return err
	}
	defer answer.Close()
	lines, ended := bufio.NewScanner(answer), false
	for lines.Scan() {
		size, name, _ := strings.Cut(lines.Text(), " ")
		if ended = name == ""; ended {
			break
		}
		n, err := strconv.ParseInt(size, 10, 64)
		if err != nil {
			return fmt.Errorf("%s returned the invalid list entry %q: %w", p, lines.Text(), err)
		}
		if err := each(name, n); err != nil {
			return err
		}
	}
	if !ended {
		return fmt.Errorf("%w: the file list from %s is incomplete (%v)", ErrUnreachable, p, lines.Err())
	}
	return nil
}

// Remove implements Backend.
func (p *RemoteBackend) Remove(ctx context.Context, name string) error {
	answer, err := p.do(ctx, http.MethodDelete, name, nil, nil)
	if err != nil {
		return err
	}
	return answer.Close()
}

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
