package api

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"

	"vmctl/node/api/openapitest"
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
	document := loadOpenAPI(t)
	for _, route := range Routes() {
		validate := func(content openapi3.Content, body reflect.Type) {
			for _, value := range []reflect.Value{reflect.Zero(body), filled(body)} {
				var decoded any
				encoded, _ := json.Marshal(value.Interface())
				if err := json.Unmarshal(encoded, &decoded); err != nil || len(content) != 1 {
					t.Fatalf("%s: %v, %v", route.Pattern, content, err)
				}
				for _, media := range content {
					if err := media.Schema.Value.VisitJSON(decoded); err != nil {
						t.Errorf("%s: %.400s", route.Pattern, err)
					}
				}
			}
		}
		method, path, _ := strings.Cut(route.Pattern, " ")
		operation := document.Paths.Value(path).GetOperation(method)
		if route.in != nil {
			validate(operation.RequestBody.Value.Content, route.in)
		}
		if route.out != nil {
			validate(operation.Responses.Status(200).Value.Content, route.out)
		}
	}
}

func loadOpenAPI(t *testing.T) *openapi3.T {
	t.Helper()
	text, err := OpenAPI()
	if err != nil {
		t.Fatal(err)
	}
	return openapitest.Load(t, text)
}
