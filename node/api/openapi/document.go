package openapi

import (
	"cmp"
	"encoding/json"
	"maps"
	"path"
	"reflect"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/vm"
)

type object = map[string]any

// Document returns the OpenAPI 3.0 description of the API as JSON.
func Document() ([]byte, error) {
	paths, types := map[string]object{}, schemas{named: map[string]object{}}
	for _, c := range Calls() { // request types first, so that none of their fields is marked required
		if c.in != nil {
			types.of(reflect.TypeOf(c.in))
		}
	}
	types.answers = true
	for _, c := range Calls() {
		method, at, _ := strings.Cut(c.Pattern, " ")
		if paths[at] == nil {
			paths[at] = object{}
		}
		paths[at][strings.ToLower(method)] = types.operation(c)
	}
	return json.MarshalIndent(object{
		"openapi": "3.0.3", "info": object{"title": "vmctl", "version": "1"}, "paths": paths, "security": []object{{"token": []string{}}},
		"components": object{"schemas": types.named, "securitySchemes": object{"token": object{"type": "http", "scheme": "bearer"}}},
	}, "", " ")
}

type failure struct {
	Error api.Error `json:"error"`
}

// schemaRegistry collects the schemas of named struct types.
type schemas struct {
	named   map[string]object
	answers bool // types added from now on appear only in responses
}

func (s schemas) body(description, kind string, value any) object {
	return object{"description": description, "content": object{"application/" + kind: object{"schema": s.of(reflect.TypeOf(value))}}}
}

func (s schemas) operation(c Call) object {
	parameters, answers := []object{}, object{"default": s.body("a failure", "json", failure{})}
	for step := range strings.SplitSeq(c.Pattern, "/") {
		if name := strings.Trim(step, "{}"); name != step {
			parameters = append(parameters, object{"name": name, "in": "path", "required": true, "schema": object{"type": "string"}})
		}
	}
	for word := range strings.FieldsSeq(c.query) {
		name, truth := strings.CutSuffix(word, "?")
		parameters = append(parameters, object{"name": name, "in": "query", "schema": object{"type": map[bool]string{true: "boolean", false: "string"}[truth]}})
	}
	switch out := c.out.(type) {
	case nil:
		answers["200"] = s.body("done", "json", object{})
	case lines:
		line := object{"anyOf": []object{s.of(reflect.TypeOf(out.of)), s.of(reflect.TypeFor[failure]())}}
		answers["200"] = object{"description": "one object a line; the last may be a failure", "content": object{"application/x-ndjson": object{"schema": line}}}
	case octets:
		answers["200"] = s.body("bytes", "octet-stream", "")
	case upgrade:
		answers["101"] = object{"description": "bytes both ways"}
	default:
		answers["200"] = s.body("done", "json", out)
	}
	operation := object{
		"operationId": strings.NewReplacer(" /v1", "", "/", "_", "-", "_", "{", "", "}", "").Replace(strings.ToLower(c.Pattern)),
		"summary":     c.summary, "description": "Needs the role " + string(c.Role) + ".", "parameters": parameters, "responses": answers,
	}
	if c.in != nil {
		body := s.body("what is left out has its default", "json", c.in)
		body["required"], operation["requestBody"] = true, body
	}
	return operation
}

func (s schemas) of(t reflect.Type) object {
	switch t {
	case reflect.TypeFor[api.Time](), reflect.TypeFor[time.Time]():
		return object{"type": "string", "format": "date-time"}
	case reflect.TypeFor[vm.Size]():
		return object{"oneOf": []object{{"type": "string"}, {"type": "integer", "format": "int64"}}, "description": "bytes, or a size such as 2G"}
	}
	switch t.Kind() {
	case reflect.Pointer:
		to := s.of(t.Elem())
		if to["$ref"] != nil {
			to = object{"type": "object", "allOf": []object{to}}
		}
		to["nullable"] = true
		return to
	case reflect.Slice:
		return object{"type": "array", "items": s.of(t.Elem()), "nullable": true}
	case reflect.Map:
		return object{"type": "object", "additionalProperties": s.of(t.Elem()), "nullable": true}
	case reflect.Struct:
		name := t.Name()
		if from := path.Base(t.PkgPath()); !strings.HasSuffix(from, "api") {
			name = from + name
		}
		if name = strings.ToUpper(name[:1]) + name[1:]; s.named[name] == nil {
			s.named[name] = object{"type": "object"}
			fields, always := s.fields(t)
			if s.named[name]["properties"] = fields; s.answers && len(always) > 0 {
				s.named[name]["required"] = always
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
		return object{}
	}
	return object{"type": "integer", "format": "int64"}
}

// fields returns the property schemas of a struct type, and the names of the properties that are
// never omitted.
func (s schemas) fields(t reflect.Type) (fields object, always []string) {
	fields = object{}
	for f := range t.Fields() {
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		switch {
		case name == "-" || !f.IsExported():
			continue
		case name == "" && f.Anonymous:
			inner, more := s.fields(f.Type)
			maps.Copy(fields, inner)
			always = append(always, more...)
			continue
		case name == "spec":
			f.Type = reflect.TypeFor[vm.Spec]()
		}
		name = cmp.Or(name, f.Name)
		if fields[name] = s.of(f.Type); !strings.Contains(options, "omit") {
			always = append(always, name)
		}
	}
	return fields, always
}
