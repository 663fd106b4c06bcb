package api

import (
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"runtime/debug"
	"time"

	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

// maxBody is the maximum size of a request body. A spec takes only a few kilobytes.
const maxBody = 1 << 20

// forwardedHeader marks a request from another node's agent. Such a request is never forwarded again.
const forwardedHeader = "Vmctl-Forwarded-By"

// Handler returns the HTTP handler of the API.
func (b *Backend) Handler() http.Handler {
	mux := http.NewServeMux()
	for _, route := range Routes() {
		mux.Handle(route.Pattern, route.handler(b))
	}
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		b.writeError(w, r, UnknownCallError(r))
	})
	return b.recoverPanics(b.forwardToNode(b.waitForAdoption(mux)))
}

// UnknownCallError is the answer to a request that matches no route.
func UnknownCallError(r *http.Request) *Error {
	return Errorf(NotFound, "unknown API call: %s %s", r.Method, r.URL.Path).
		WithHint("The agent is older than this command, and too old for it. Upgrade its host, and restart the agent; `vmctl node ls` shows the versions.")
}

func (b *Backend) waitForAdoption(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			select {
			case <-b.Adopted:
			case <-r.Context().Done():
				b.writeError(w, r, Errorf(Unreachable, "the request ended while the agent was adopting its guests"))
				return
			}
		}
		next.ServeHTTP(w, r)
	})
}

// recoverPanics confines a panic in a handler to a failure of that one call.
func (b *Backend) recoverPanics(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			p := recover()
			if p == nil {
				return
			}
			if p == http.ErrAbortHandler { // net/http's way to abort a response, not a bug
				panic(p)
			}
			b.Log.Error("an API call failed because of a bug in the agent", "method", r.Method, "path", r.URL.Path, "panic", p, "stack", string(debug.Stack()))
			b.writeError(w, r, Errorf(Failed, "%s %s: the call failed because of a bug in the agent; see its log", r.Method, r.URL.Path))
		}()
		next.ServeHTTP(w, r)
	})
}

func (b *Backend) writeError(w http.ResponseWriter, r *http.Request, err error) {
	e := AsError(err)
	if r.Context().Err() != nil {
		e = interruptionError(r.Context())
	}
	if errors.Is(err, specs.ErrBadSpec) {
		e = AsSpecError(err)
	}
	ReportJobError(r.Context(), e)
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(httpStatus(e.Code))
	_ = json.NewEncoder(w).Encode(map[string]*Error{"error": e})
}

func readBody(r *http.Request) ([]byte, error) {
	body, err := io.ReadAll(http.MaxBytesReader(nil, r.Body, maxBody))
	if err != nil {
		return nil, Errorf(Usage, "read the request: %v", err)
	}
	return body, nil
}

func readJSON(r *http.Request, v any) error {
	body, err := readBody(r)
	if err != nil {
		return err
	}
	if err := parse.DecodeJSON(body, v); err != nil {
		return Errorf(Usage, "read the request: %v", err)
	}
	return nil
}

// seconds parses a query parameter as a duration. It returns 0 if the parameter is absent.
func (r request) seconds(name string) (time.Duration, error) {
	text := r.query(name)
	if text == "" {
		return 0, nil
	}
	value, err := parse.Number(text)
	if err != nil || !(value >= 0 && value <= 86400) {
		return 0, Errorf(Usage, "%s: %q is not a number of seconds from 0 to 86400", name, text)
	}
	return time.Duration(value * float64(time.Second)), nil
}
