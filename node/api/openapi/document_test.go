package openapi

import (
	"bytes"
	"encoding/json"
	"maps"
	"net/http/httptest"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"

	"vmctl/node/api/openapi/openapitest"
)

// fill recursively sets every settable field of v to a non-zero value.
func fill(v reflect.Value) {
	switch {
	case !v.CanSet():
	case v.CanInt():
		v.SetInt(1)
	case v.CanUint():
		v.SetUint(1)
	case v.CanFloat():
		v.SetFloat(1.5)
	case v.Kind() == reflect.String:
		v.SetString("a")
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.Kind() == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem())
	case v.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0))
	case v.Kind() == reflect.Map:
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(filled(v.Type().Key()), filled(v.Type().Elem()))
	case v.Kind() == reflect.Struct:
		for i := range v.NumField() {
			fill(v.Field(i))
		}
	}
}

func filled(t reflect.Type) reflect.Value {
	v := reflect.New(t).Elem()
	fill(v)
	return v
}

// TestBodiesMatchSchemas checks that every body type validates against its schema, both empty and
// fully populated. node/e2e validates the bodies of a real cluster against the document.
func TestBodiesMatchSchemas(t *testing.T) {
	text, err := Document()
	if err != nil {
		t.Fatal(err)
	}
	document := openapitest.Load(t, text)
	for _, c := range Calls() {
		validate := func(content openapi3.Content, of any) {
			for _, value := range []any{of, filled(reflect.TypeOf(of)).Interface()} {
				var decoded any
				encoded, _ := json.Marshal(value)
				if err := json.Unmarshal(encoded, &decoded); err != nil || len(content) != 1 {
					t.Fatalf("%s: %v, %v", c.Pattern, content, err)
				}
				for _, media := range content {
					if err := media.Schema.Value.VisitJSON(decoded); err != nil {
						t.Errorf("%s: %.400s", c.Pattern, err)
					}
				}
			}
		}
		method, path, _ := strings.Cut(c.Pattern, " ")
		operation := document.Paths.Value(path).GetOperation(method)
		if c.in != nil {
			validate(operation.RequestBody.Value.Content, c.in)
		}
		switch out := c.out.(type) {
		case nil, octetStream, protocolUpgrade:
		case ndjson:
			validate(operation.Responses.Status(200).Value.Content, out.item)
		default:
			validate(operation.Responses.Status(200).Value.Content, out)
		}
	}
}

// TestServerAcceptsDocumentedRequests checks that the server accepts every documented field, and
// requires no body where none is documented.
func TestServerAcceptsDocumentedRequests(t *testing.T) {
	server := fullBackend().Handler()
	for _, c := range Calls() {
		var body []byte
		if c.in != nil {
			body, _ = json.Marshal(filled(reflect.TypeOf(c.in)).Interface())
		}
		method, path, _ := strings.Cut(c.Pattern, " ")
		request, answer := httptest.NewRequest(method, regexp.MustCompile(`{\w+}`).ReplaceAllString(path, "1"), bytes.NewReader(body)), httptest.NewRecorder()
		request.Header.Set("Vmctl-Forwarded-By", "b") // prevents forwarding
		request.Header.Set("Upgrade", "vmctl-console")
		if server.ServeHTTP(answer, request); !strings.Contains(answer.Body.String(), "a bug in the agent") {
			t.Errorf("%s does not get through: %s", c.Pattern, answer.Body)
		}
	}
}

// TestQueryParametersAreDocumented checks that the query parameters read in the source of package
// api are exactly the documented ones. The regular expression depends on the names of the helpers
// seconds and count.
func TestQueryParametersAreDocumented(t *testing.T) {
	read, described := map[string]bool{}, map[string]bool{}
	files, _ := filepath.Glob("../*.go")
	for _, file := range slices.DeleteFunc(files, func(name string) bool { return strings.HasSuffix(name, "_test.go") }) {
		source, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, found := range regexp.MustCompile(`(?:[qQ]uery(?:\(\))?\.(?:Get|Has)\(|(?:seconds|count)\(r, )"(\w+)"`).FindAllSubmatch(source, -1) {
			read[string(found[1])] = true
		}
	}
	for _, c := range Calls() {
		for word := range strings.FieldsSeq(c.query) {
			described[strings.TrimSuffix(word, "?")] = true
		}
	}
	if !maps.Equal(read, described) {
		t.Errorf("read %v,\ndescribed %v", slices.Sorted(maps.Keys(read)), slices.Sorted(maps.Keys(described)))
	}
}
