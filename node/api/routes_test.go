package api

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"reflect"
	"slices"
	"strings"
	"testing"

	"vmctl/ha/golden"
)

// TestRouteTable guards what clients rely on in each route: its role, the node that serves it, its
// query parameters and the schemas of its bodies.
func TestRouteTable(t *testing.T) {
	var describe func(reflect.Type) string
	describe = func(body reflect.Type) string {
		switch {
		case body == nil:
			return "-"
		case body.Kind() == reflect.Slice:
			return "[]" + describe(body.Elem())
		case body.Kind() == reflect.Struct:
			return schemaName(body)
		}
		return body.Kind().String()
	}
	formats := map[responseFormat]string{jsonValue: "json", jsonLines: "ndjson", octetStream: "bytes", protocolUpgrade: "upgrade"}
	var lines []string
	for _, route := range Routes() {
		if route.Role == Look && !strings.HasPrefix(route.Pattern, "GET ") {
			t.Errorf("a read-only role may call %s", route.Pattern)
		}
		lines = append(lines, fmt.Sprintf("%s role=%s forwarded=%t query=%s in=%s out=%s format=%s\n",
			route.Pattern, route.Role, route.forwarded, strings.ReplaceAll(route.query, " ", ","),
			describe(route.in), describe(route.out), formats[route.format]))
	}
	slices.Sort(lines)
	golden.Compare(t, "routes.golden", strings.Join(lines, ""))
}

// panickingBackend returns the backend of a standalone node whose services panic when they are called, which shows
// that a handler has accepted the request.
func panickingBackend() *Backend {
	adopted := make(chan struct{})
	close(adopted)
	return &Backend{Node: "a", Log: slog.New(slog.DiscardHandler), Jobs: &JobList{}, Router: &fakeBackend{}, Library: fullLibrary{}, Adopted: adopted}
}

// fullLibrary has an image of every name on node a.
type fullLibrary struct{ ImageLibrary }

func (fullLibrary) FindImage(_ context.Context, name string) (Image, error) {
	return Image{Node: "a", Path: name}, nil
}

// documentedRequest returns a request for the route with every documented body field set.
func documentedRequest(route Route) *http.Request {
	var body []byte
	if route.in != nil {
		body, _ = json.Marshal(filled(route.in).Interface())
	}
	method, path, _ := strings.Cut(route.Pattern, " ")
	segments := strings.Split(path, "/")
	for i, segment := range segments {
		if strings.HasPrefix(segment, "{") {
			segments[i] = "1"
		}
	}
	r := httptest.NewRequest(method, strings.Join(segments, "/"), bytes.NewReader(body))
	r.Header.Set(forwardedHeader, "b") // prevents forwarding
	r.Header.Set("Upgrade", consoleProtocol)
	return r
}

// TestServerAcceptsDocumentedRequests checks that the server accepts every documented field, and
// requires no body where none is documented.
func TestServerAcceptsDocumentedRequests(t *testing.T) {
	server := panickingBackend().Handler()
	for _, route := range Routes() {
		if strings.Contains(route.Pattern, "/v1/jobs") {
			continue // The server answers these itself; see TestJobs.
		}
		response := httptest.NewRecorder()
		if server.ServeHTTP(response, documentedRequest(route)); !strings.Contains(response.Body.String(), "a bug in the agent") {
			t.Errorf("%s does not reach the backend: %s", route.Pattern, response.Body)
		}
	}
}

// TestQueryParametersAreDocumented checks that each handler reads exactly the query parameters that
// its route lists.
func TestQueryParametersAreDocumented(t *testing.T) {
	backend := panickingBackend()
	for _, route := range Routes() {
		read, documented := map[string]bool{}, map[string]bool{}
		record := func(name string) string { read[name] = true; return "" }
		mux := http.NewServeMux()
		mux.HandleFunc(route.Pattern, func(w http.ResponseWriter, r *http.Request) { route.serve(backend, w, request{r, record}) })
		r := documentedRequest(route)
		backend.recoverPanics(mux).ServeHTTP(httptest.NewRecorder(), r)
		for name := range strings.FieldsSeq(route.query) {
			documented[strings.TrimSuffix(name, "?")] = true
		}
		if documented["offset"] { // every list can be paginated, but only long lists advertise that
			_, _ = paginate(request{r, record}, reflect.Zero(route.out).Interface())
		}
		verb := LifecycleOperation(strings.TrimPrefix(route.Pattern, "POST /v1/vms/{vm}/"))
		if slices.Contains([]LifecycleOperation{Start, Stop, Reboot, Kill, Reset, Pause, Unpause}, verb) {
			documented["force"], documented["timeout"] = true, true // every lifecycle route reads these two, but only those that use them document them
		}
		if !maps.Equal(read, documented) {
			t.Errorf("%s reads %v, but documents %v", route.Pattern, slices.Sorted(maps.Keys(read)), slices.Sorted(maps.Keys(documented)))
		}
	}
}

func TestCheckNamesAMissingDependency(t *testing.T) {
	err := panickingBackend().Check()
	if err == nil || !strings.Contains(err.Error(), "Viewer") {
		t.Errorf("a backend without services: %v", err)
	}
}
