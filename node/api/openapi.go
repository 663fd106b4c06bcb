package api

import (
	"cmp"
	"encoding/json"
	"maps"
	"path"
	"reflect"
	"strings"
	"time"

	"vmctl/vm/specs"
)

type object = map[string]any

// OpenAPI returns the OpenAPI 3.0 description of the API as JSON.
func OpenAPI() (documentJSON []byte, err error) {
	paths, types := map[string]object{}, schemaRegistry{named: map[string]object{}}
	// Register the request types first. A type's first registration decides whether its schema has
	// required fields, and a type that appears in a request must have none.
	for _, route := range Routes() {
		if route.in != nil {
			types.schemaFor(route.in)
		}
	}
	types.responsesOnly = true
	for _, route := range Routes() {
		method, urlPath, _ := strings.Cut(route.Pattern, " ")
		if paths[urlPath] == nil {
			paths[urlPath] = object{}
		}
		paths[urlPath][strings.ToLower(method)] = types.operation(route)
	}
	return json.MarshalIndent(object{
		"openapi": "3.0.3", "info": object{"title": "vmctl", "version": "1"}, "paths": paths, "security": []object{{"token": []string{}}},
		"components": object{"schemas": types.named, "securitySchemes": object{"token": object{"type": "http", "scheme": "bearer"}}},
	}, "", " ")
}

// errorResponse is the body of every failure.
type errorResponse struct {
	Error Error `json:"error"`
}

// schemaRegistry collects the schemas of named struct types.
type schemaRegistry struct {
	named         map[string]object
	responsesOnly bool // set once all request types are registered; only later schemas list required fields
}

func (s schemaRegistry) body(description, kind string, t reflect.Type) object {
	return object{"description": description, "content": object{"application/" + kind: object{"schema": s.schemaFor(t)}}}
}

func (s schemaRegistry) operation(route Route) object {
	parameters, responses := []object{}, object{"default": s.body("a failure", "json", reflect.TypeFor[errorResponse]())}
	for segment := range strings.SplitSeq(route.Pattern, "/") {
		if name := strings.Trim(segment, "{}"); name != segment {
			parameters = append(parameters, object{"name": name, "in": "path", "required": true, "schema": object{"type": "string"}})
		}
	}
	for param := range strings.FieldsSeq(route.query) {
		name, isBool := strings.CutSuffix(param, "?")
		kind := map[bool]string{true: "boolean", false: "string"}[isBool]
		parameters = append(parameters, object{"name": name, "in": "query", "schema": object{"type": kind}})
	}
	switch route.format {
	case jsonValue:
		responses["200"] = s.body("done", "json", cmp.Or(route.out, reflect.TypeFor[object]()))
	case jsonLines:
		line := object{"anyOf": []object{s.schemaFor(route.out), s.schemaFor(reflect.TypeFor[errorResponse]())}}
		responses["200"] = object{
			"description": "one JSON object per line; the last may be an error",
			"content":     object{"application/x-ndjson": object{"schema": line}},
		}
	case octetStream:
		responses["200"] = s.body("bytes", "octet-stream", reflect.TypeFor[string]())
	case protocolUpgrade:
		responses["101"] = object{"description": "bidirectional byte stream"}
	}
	operation := object{
		"operationId": strings.NewReplacer(" /v1", "", "/", "_", "-", "_", "{", "", "}", "").Replace(strings.ToLower(route.Pattern)),
		"summary":     route.summary, "description": "Needs the role " + string(route.Role) + ".", "parameters": parameters, "responses": responses,
	}
	if route.in != nil {
		body := s.body("omitted fields take their defaults", "json", route.in)
		body["required"], operation["requestBody"] = true, body
	}
	return operation
}

func (s schemaRegistry) schemaFor(t reflect.Type) object {
	switch t {
	case reflect.TypeFor[Time](), reflect.TypeFor[time.Time]():
		return object{"type": "string", "format": "date-time"}
	case reflect.TypeFor[specs.Size]():
		return object{"oneOf": []object{{"type": "string"}, {"type": "integer", "format": "int64"}}, "description": "bytes, or a size such as 2G"}
	}
	switch t.Kind() {
	case reflect.Pointer:
		to := s.schemaFor(t.Elem())
		if to["$ref"] != nil {
			to = object{"type": "object", "allOf": []object{to}}
		}
		to["nullable"] = true
		return to
	case reflect.Slice:
		return object{"type": "array", "items": s.schemaFor(t.Elem()), "nullable": true}
	case reflect.Map:
		return object{"type": "object", "additionalProperties": s.schemaFor(t.Elem()), "nullable": true}
	case reflect.Struct:
		name := schemaName(t)
		if s.named[name] == nil {
			s.named[name] = object{"type": "object"}
			fields, required := s.fields(t)
			if s.named[name]["properties"] = fields; s.responsesOnly && len(required) > 0 {
				s.named[name]["required"] = required
			}
		}
		return object{"$ref": "#/components/schemas/" + name}
	case reflect.String:
		return object{"type": "string"}
	case reflect.Bool:
		return object{"type": "boolean"}
	case reflect.Float64:
		return object{"type": "number", "format": "double"}
	case reflect.Interface:
		return object{"nullable": true}
	}
	return object{"type": "integer", "format": "int64"}
}

// schemaName returns the name of a struct type in the OpenAPI document. That is the type's name,
// prefixed with its package unless the package is api or model. The parts of a spec have the prefix
// Vm.
func schemaName(t reflect.Type) string {
	name := t.Name()
	switch pkg := path.Base(t.PkgPath()); pkg {
	case "api", "model":
	case "specs":
		name = "vm" + name
	default:
		name = pkg + name
	}
	return strings.ToUpper(name[:1]) + name[1:]
}

// fields returns the property schemas of a struct type, and the names of the properties that are
// never omitted.
func (s schemaRegistry) fields(t reflect.Type) (fields object, required []string) {
	fields = object{}
	for f := range t.Fields() {
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		switch {
		case name == "-" || !f.IsExported():
			continue
		case name == "" && f.Anonymous:
			inner, more := s.fields(f.Type)
			maps.Copy(fields, inner)
			required = append(required, more...)
			continue
		case name == "spec":
			f.Type = reflect.TypeFor[specs.Spec]()
		}
		name = cmp.Or(name, f.Name)
		if fields[name] = s.schemaFor(f.Type); !strings.Contains(options, "omit") {
			required = append(required, name)
		}
	}
	return fields, required
}
